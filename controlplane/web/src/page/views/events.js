// The events of the cluster. An incident is one entry: its cause, the cluster's reactions, and its end.

import { count, duration, list, time } from '../format.js';
import { pages, search, select, selected, silentNodes } from '../lists.js';
import { badge, h, note, section, title } from '../widgets.js';

/**
 * @typedef {object} Entry
 * @property {ClusterEvent[]} events The first one is its cause.
 * @property {Set<string>} open The kinds of its events whose end is not recorded.
 * @property {ClusterEvent} [end]
 * @property {{ fromMs: number, toMs?: number }[]} spans Each time that the condition of its cause has held.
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
  'quota-full': 'quota-free',
};
const REACTIONS = ['groups-reconfigured', 'resync-finished', 'leader-elected', 'leader-resigned'];
const ERRORS = [
  'data-lost',
  'writes-lost',
  'fs-writes-lost',
  'store-failed',
  'store-damaged',
  'scrub-errors',
  'node-given-up',
];
const WARNINGS = [
  'node-down',
  'node-slow',
  'node-isolated',
  'links-broken',
  'scrub-repaired',
  'disk-failing',
  'quota-full',
  'restore-failed',
];
/** A reaction continues an entry whose last event is at most this old. A rebuild begins 10 minutes after a failure. */
const REACTION_MS = 15 * 6e4;
/** A condition that begins later gets its own entry. */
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
      if (begun === one.events[0].event) one.spans[one.spans.length - 1].toMs = event.unix_ms;
      entry = one;
    }
    if (!entry) {
      entry = { events: [], open: new Set(), spans: [] };
      entries.push(entry);
    }
    entry.events.push(event);
    if (ENDS[kind]) {
      // A new leader may record a condition again.
      if (kind === entry.events[0].event && !entry.open.has(kind)) entry.spans.push({ fromMs: event.unix_ms });
      entry.open.add(kind);
      conditions.set(object, { ...known, [kind]: entry });
    }
    if (isReaction || object === 'network' || object.startsWith('node ')) lastCause = entry;
  }
  return entries;
}

/** @param {Entry} entry It stands at its last relapse, so that a new failure is at the top. */
const sinceMs = ({ events, spans }) => spans.at(-1)?.fromMs ?? events[0].unix_ms;

/** @param {Entry} entry */
function severity({ events }) {
  if (events.some(({ event }) => ERRORS.includes(event))) return 'error';
  return events.some(({ event }) => WARNINGS.includes(event)) ? 'warning' : 'info';
}

/** @type {(entry: Entry) => string} */
function outcome(entry) {
  const { events, open, end, spans } = entry;
  const resyncs = events.filter(
    ({ event, unix_ms }) => event === 'resync-finished' && unix_ms > (end ?? events[0]).unix_ms,
  );
  // A balance has many steps, and only its last one is the end. The recovery from a condition ends with the first.
  const resync = resyncs.at(end ? 0 : -1);
  const lengths = spans.map(({ fromMs, toMs }) => (toMs == null ? 'without an end' : duration(toMs - fromMs)));
  const repeats = spans.length > 1 && `It happened ${spans.length} times: ${list(lengths)}.`;
  /** @param {ClusterEvent} [event] */
  const after = (event) =>
    event &&
    `${repeats ? 'The last time, after' : 'After'} ${duration(event.unix_ms - sinceMs(entry))}, ${event.message}.`;
  return [repeats, open.size ? 'No end is recorded.' : [after(end), after(resync)]].flat().filter(Boolean).join(' ');
}

/** @type {(entry: Entry, expanded: Set<string>) => HTMLElement} */
function showEntry(entry, expanded) {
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
    h('time', {}, time(sinceMs(entry))),
    h(
      'div',
      { class: `finding ${tone}` },
      h('p', {}, h('strong', {}, cause.message), ' ', badge(cause.event, tone)),
      h('p', {}, outcome(entry)),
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
    render({ events }) {
      if (!events) return null;
      const entries = incidents(events.events)
        .filter(FILTERS[query.filter])
        .toReversed()
        .sort((a, b) => sinceMs(b) - sinceMs(a));
      const page = selected(entries, query, (entry) =>
        entry.events.map((one) => `${one.event} ${one.message}`).join(' '),
      );
      return section(
        page.total
          ? h(
              'ol',
              { class: 'timeline' },
              page.rows.map((entry) => showEntry(entry, expanded)),
            )
          : note('No event matches.'),
        pages(page, query),
        silentNodes(events.silent_nodes),
      );
    },
  };
}
