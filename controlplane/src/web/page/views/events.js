// The events of the cluster. An incident is one entry: its cause, the cluster's reactions, and its end.

import { count, duration, time } from '../format.js';
import { pages, search, select, selected, silentNodes } from '../lists.js';
import { badge, h, note, section, title } from '../widgets.js';

/**
 * @typedef {object} Entry
 * @property {ClusterEvent[]} events The first one is its cause.
 * @property {Set<string>} open The kinds of its events whose end is not recorded.
 * @property {ClusterEvent} [end]
 */

/**
 * The events that begin a condition of their object, each with the event that ends it. A node's removal ends all.
 * @type {Record<string, string | undefined>}
 */
const ENDS = {
  'node-down': 'node-up',
  'node-slow': 'node-slow-ended',
  'node-isolated': 'node-readmitted',
  'links-broken': 'links-trusted',
  'maintenance-on': 'maintenance-off',
  'node-leaving': 'node-stays',
  'node-given-up': 'node-removed',
  'scrub-started': 'scrub-ended',
};
const REACTIONS = ['groups-reconfigured', 'resync-finished', 'leader-elected', 'leader-resigned'];
const ERRORS = ['data-lost', 'store-failed', 'store-damaged', 'scrub-errors', 'node-given-up'];
const WARNINGS = ['node-down', 'node-slow', 'node-isolated', 'links-broken', 'scrub-repaired'];
/** A reaction continues an entry whose last event is at most this old. A rebuild begins 10 minutes after a failure. */
const REACTION_MS = 15 * 6e4;
/** A condition that begins later gets its own entry, so that a new failure is at the top. */
const RELAPSE_MS = 2 * 6e4;

/**
 * Whether a new condition of the entry's object is part of the same incident.
 * @type {(entry: Entry, event: ClusterEvent) => boolean}
 */
function continues({ events, open }, { event, unix_ms }) {
  const last = events.findLast((one) => !REACTIONS.includes(one.event)) ?? events[0];
  return unix_ms - last.unix_ms <= RELAPSE_MS && (open.size > 0 || event === events[0].event);
}

/** @param {ClusterEvent[]} events The oldest first. */
export function incidents(events) {
  /** @type {Entry[]} */
  const entries = [];
  /**
   * For each object, the newest entry of each kind of condition.
   * @type {Map<string, Record<string, Entry>>}
   */
  const conditions = new Map();
  /** @type {Entry | undefined} */
  let lastCause;
  for (const event of events) {
    const { event: kind, object } = event;
    const [known, isReaction] = [conditions.get(object) ?? {}, REACTIONS.includes(kind)];
    let entry = ENDS[kind] ? Object.values(known).find((one) => continues(one, event)) : undefined;
    if (isReaction && event.unix_ms - (lastCause?.events.at(-1)?.unix_ms ?? 0) <= REACTION_MS) entry = lastCause;
    for (const [begun, one] of Object.entries(known)) {
      if (![ENDS[begun], 'node-removed'].includes(kind) || !one.open.delete(begun)) continue;
      one.end = event;
      entry = one;
    }
    if (!entry) {
      entry = { events: [], open: new Set() };
      entries.push(entry);
    }
    entry.events.push(event);
    if (ENDS[kind]) {
      entry.open.add(kind);
      conditions.set(object, { ...known, [kind]: entry });
    }
    if (isReaction || object === 'network' || object.startsWith('node ')) lastCause = entry;
  }
  return entries;
}

/** @param {Entry} entry */
function severity({ events }) {
  if (events.some(({ event }) => ERRORS.includes(event))) return 'error';
  return events.some(({ event }) => WARNINGS.includes(event)) ? 'warning' : 'info';
}

/** @type {(entry: Entry, hosts: Host[]) => string} */
function outcome({ events, open, end }, hosts) {
  const [cause] = events;
  const times = events.filter(({ event }) => ENDS[event] && event === cause.event).length;
  const resync = events.find(({ event, unix_ms }) => event === 'resync-finished' && unix_ms > (end ?? cause).unix_ms);
  /** @param {ClusterEvent} [event] */
  const after = (event) => event && `After ${duration(event.unix_ms - cause.unix_ms)}, ${event.message}.`;
  // A node's return has no event after a restart of the whole cluster.
  const isBack =
    open.has('node-down') && hosts.some(({ name, state }) => cause.object === `node ${name}` && state === 'up');
  const unended = isBack ? 'The node is up now.' : 'No end is recorded.';
  return [times > 1 && `Recorded ${times} times.`, open.size ? unended : [after(end), after(resync)]]
    .flat()
    .filter(Boolean)
    .join(' ');
}

/** @type {(entry: Entry, expanded: Set<string>, hosts: Host[]) => HTMLElement} */
function showEntry(entry, expanded, hosts) {
  const [[cause], tone] = [entry.events, severity(entry)];
  const id = `${cause.unix_ms} ${cause.event} ${cause.object}`;
  /** @param {{ target: HTMLDetailsElement }} event */
  const ontoggle = ({ target }) => (target.open ? expanded.add(id) : expanded.delete(id));
  const steps = entry.events.map((one) =>
    h(
      'li',
      {},
      h('time', {}, time(one.unix_ms)),
      ` ${one.message} `,
      h('small', { class: 'dim' }, `${one.event}, seen by ${one.seen_by}`),
    ),
  );
  return h(
    'li',
    {},
    h('time', {}, time(cause.unix_ms)),
    h(
      'div',
      { class: `finding ${tone}` },
      h('p', {}, h('strong', {}, cause.message), ' ', badge(cause.event, tone)),
      h('p', {}, outcome(entry, hosts)),
      steps.length > 1 &&
        h(
          'details',
          { open: expanded.has(id), ontoggle },
          h('summary', {}, count(steps.length, 'event')),
          h('ol', {}, steps),
        ),
    ),
  );
}

/** @type {Record<string, (entry: Entry) => boolean>} */
const FILTERS = {
  notable: (entry) => !REACTIONS.includes(entry.events[0].event),
  problems: (entry) => severity(entry) !== 'info',
  all: () => true,
};

/** @returns {View} */
export function events() {
  const [query, expanded] = [{ search: '', offset: 0, filter: 'notable' }, new Set()];
  return {
    head: title(
      'Events',
      search(query),
      select(query, 'filter', 'Filter', { notable: 'Without routine work', problems: 'Only problems', all: 'All' }),
    ),
    sources: { events: {} },
    render({ events, status }) {
      if (!events) return null;
      const entries = incidents(events.events).filter(FILTERS[query.filter]).toReversed();
      const page = selected(entries, query, (entry) =>
        entry.events.map((one) => `${one.event} ${one.message}`).join(' '),
      );
      return section(
        page.total
          ? h(
              'ol',
              { class: 'timeline' },
              page.rows.map((entry) => showEntry(entry, expanded, status?.nodes ?? [])),
            )
          : note('No event matches.'),
        pages(page, query),
        silentNodes(events.silent_nodes),
      );
    },
  };
}
