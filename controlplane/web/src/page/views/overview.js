// The first view. It answers four questions, in the order of their urgency.

import { isTenant } from '../api.js';
import { bytes, count, duration, latency, percent, rate } from '../format.js';
import { chart } from '../pictures/chart.js';
import { FULL } from '../pictures/racks.js';
import { spaceUsers } from '../pictures/space.js';
import { reasons } from '../pictures/stages.js';
import { columns, h, heading, link, meter, note, section, tiles } from '../widgets.js';
import { quotaSection } from './access.js';

/** @typedef {[tone: string, answer: string, detail: string]} Verdict */

const FINDINGS_MAX = 30;
const FORECAST_MS_MAX = 3 * 31536e6;
const COPY_FINDINGS = [
  'BACKUP_FAILED',
  'BACKUP_LATE',
  'COPY_INCOMPLETE',
  'MIRROR_DAMAGED',
  'MIRROR_DIVERGED',
  'MIRROR_FAILING',
  'MIRROR_LATE',
  'MIRROR_NO_PRIMARY',
];

/** @type {(status: Status) => Verdict} */
function verdict({ groups, findings, leader, resync, isStale }) {
  /** @param {string} code */
  const has = (code) => findings.some((finding) => finding.code === code);
  /** @param {number} number */
  const part = (number) => `${number} of ${count(groups.total, 'group')}`;
  if (isStale) return ['warning', 'Unknown: this node does not answer', 'Open the page of another node.'];
  if (has('STORE_DATA_LOST'))
    return [
      'error',
      'Some data is lost',
      'An object store or file system had its only copy on a node that was given up.',
    ];
  if (has('DATA_LOST'))
    return ['error', 'Some data is lost', 'All replicas of some data were given up or are damaged.'];
  if (has('COLD_DATA_LOST'))
    return ['error', 'Some data is lost', 'Too few intact fragments of some cold data are left.'];
  if (!leader)
    return [
      'error',
      'Unknown: this node reaches no leader',
      'Either this node is cut off, and the page of another one knows more. Or the voters have no leader, and all I/O waits.',
    ];
  if (groups.inactive)
    return [
      'error',
      'Some data cannot be reached',
      `${part(groups.inactive)} have too few replicas, so their I/O has stopped.`,
    ];
  if (groups.cold_unavailable)
    return [
      'error',
      'Some data cannot be reached',
      `${part(groups.cold_unavailable)} have too few live keepers to read all cold data.`,
    ];
  if (has('REQUESTS_WAITING'))
    return [
      'error',
      'Some I/O waits',
      'Requests of clients have waited for 10 s or more. The findings name what they wait for.',
    ];
  if (has('SCRUB_ERRORS'))
    return [
      'error',
      'Some data is damaged',
      'A scrub has found pages that no replica can repair, or replicas that differ.',
    ];
  if (has('STATE_UNKNOWN'))
    return [
      'error',
      'Unknown: a node does not report',
      'It counts as up, but may have stopped. Stop no other node now.',
    ];
  if (has('NODE_ISOLATED'))
    return [
      'warning',
      'Yes, but a node is set aside',
      'Its links are broken, so its own clients may wait or fail. The other nodes go on without it.',
    ];
  if (groups.degraded) {
    const risk = groups.at_risk ? ` One more failure stops ${part(groups.at_risk)}.` : '';
    const end = resync.left_ms ? ` The copies are complete in about ${duration(resync.left_ms)}.` : '';
    return [
      'warning',
      'Yes, but with fewer copies than wanted',
      `${part(groups.degraded)} lack a replica${groups.lacking_fragments ? ' or fragments' : ''}. No request has waited long.${risk}${end}`,
    ];
  }
  const stale = findings.filter(({ code }) => COPY_FINDINGS.includes(code));
  if (stale.length)
    return [
      'warning',
      'A backup or mirror needs attention',
      `The data in this cluster has all its replicas, but a disaster could lose more than planned. Check ${[...new Set(stale.map(({ object }) => object))].join(', ')}.`,
    ];
  return [
    'good',
    'Yes',
    groups.total
      ? 'All data has the replicas that its policy asks for, and each is up to date.'
      : 'The cluster has no data yet.',
  ];
}

/** @param {Status} status */
function safety(status) {
  const [tone, answer, detail] = verdict(status);
  const figures = tiles([
    ['Nodes up', `${status.nodes.filter((node) => node.state === 'up').length} of ${status.nodes.length}`],
    ['Complete groups', `${rate(status.groups.healthy)} of ${rate(status.groups.total)}`],
    ['Volumes', rate(status.volume_count)],
    ['Buckets', rate(status.object_stores.reduce((sum, store) => sum + store.bucket_count, 0))],
    ['File systems', rate(status.file_systems.length)],
  ]);
  return section(
    heading('Is my data safe?'),
    h('p', { class: `verdict ${tone}` }, answer),
    h('p', {}, detail),
    figures,
  );
}

/** @param {string} object That of a finding. The view of a node has the buttons for it and for its disks. */
function linked(object) {
  const guest = object.match(/^guest (.+)$/)?.[1];
  if (guest && !isTenant()) return link('guest', guest, object);
  const node = object.match(/(?:^| of )node (\S+)$/)?.[1];
  return node ? link('node', node, object) : object;
}

/** @param {Finding[]} findings */
export function findingList(findings) {
  /** @param {Finding} finding */
  const one = ({ severity, code, object, message, remedy }) =>
    h(
      'div',
      { class: `finding ${severity}` },
      h(
        'p',
        {},
        h('strong', {}, linked(object)),
        `: ${message} `,
        h('span', { class: 'badge' }, `${severity} ${code}`),
      ),
      note(`What to do: ${remedy}`),
    );
  return [
    findings.slice(0, FINDINGS_MAX).map(one),
    findings.length > FINDINGS_MAX && note(`xsan-cli health lists ${findings.length - FINDINGS_MAX} more.`),
  ];
}

/** @param {Status} status */
const problems = ({ findings }) =>
  section(
    heading('What is wrong, and what do I do?'),
    findings.every((finding) => finding.severity === 'info') && h('p', {}, 'Nothing is wrong now.'),
    findingList(findings),
  );

/** @type {(measured?: Load, history?: Past) => HTMLElement} */
function speed(measured, history) {
  /** @type {(field: keyof Traffic) => import('../pictures/chart.js').Line[]} */
  const both = (field) => [
    ['reads', (step) => step.reads[field]],
    ['writes', (step) => step.writes[field]],
  ];
  /** @param {string} name */
  const subject = (name) =>
    measured?.load.volumes.some((row) => row.label === name && row.volume !== name) ? name : link('volume', name);
  return section(
    heading('What is slow, and why?'),
    h(
      'div',
      {},
      !measured
        ? note('Measuring…')
        : measured.slowest.length
          ? note('The volumes with the longest latency, in the last second:')
          : h('p', {}, 'No client reads or writes now.'),
      columns(measured?.slowest.map((why) => reasons(why, [subject(why.volume), ':']))),
    ),
    history &&
      columns(
        chart('Mean latency', history, both('us_mean'), latency),
        chart('Operations per second', history, both('per_second'), rate),
        chart('Data per second', history, both('bytes_per_second'), bytes),
      ),
  );
}

/**
 * The node that is full first decides, because a full store refuses writes.
 * @type {(status: Status, history?: Past) => Verdict}
 */
function forecast({ nodes }, history) {
  const known = nodes.filter((node) => node.capacity_bytes && node.used_bytes != null);
  const full = known.find((node) => node.stores.some((store) => (store.used_bytes ?? 0) > FULL * store.capacity_bytes));
  if (full) return ['error', 'Now', `A store of ${full.name} is more than ${percent(FULL)} full.`];
  const growing = known.flatMap((node) => {
    const growth = history?.growth_bytes_per_second[node.name];
    if (growth == null) return [];
    return {
      node,
      growth,
      leftMs: growth > 0 ? (1000 * (FULL * node.capacity_bytes - (node.used_bytes ?? 0))) / growth : Infinity,
    };
  });
  if (!growing.length) return ['', 'No forecast yet', 'It needs nodes that have run for ten minutes.'];
  const first = growing.reduce((a, b) => (b.leftMs < a.leftMs ? b : a));
  if (first.leftMs > FORECAST_MS_MAX)
    return ['good', 'Not within three years', 'That holds if the used space grows as it has recently.'];
  const tone = first.leftMs < 2 * 864e5 ? 'error' : first.leftMs < 30 * 864e5 ? 'warning' : 'good';
  return [
    tone,
    `In about ${duration(first.leftMs)}`,
    `${first.node.name} is full first, if it goes on growing by ${bytes(first.growth * 86400)} a day.`,
  ];
}

/** @param {Status} status */
function room({ usable }) {
  const offers = usable.map(({ layout, free_bytes }) => `${bytes(free_bytes)} as ${layout}`);
  return offers.length > 0 && note(`Room for ${offers.join(', or ')}`);
}

/** @type {(status: Status, history?: Past, users?: Space) => HTMLElement} */
function capacity(status, history, users) {
  const [tone, answer, detail] = forecast(status, history);
  const share = status.used_bytes / (status.capacity_bytes || 1);
  const isPartial = status.nodes.some((node) => node.capacity_bytes && node.used_bytes == null);
  return section(
    heading('When will space run out?'),
    columns(
      h(
        'div',
        {},
        h('p', { class: `verdict ${tone}` }, answer),
        h('p', {}, detail),
        h('p', {}, meter(share, 'Used space')),
        note(
          `${bytes(status.used_bytes)} of ${bytes(status.capacity_bytes)} used (${percent(share)}), ${isPartial ? 'on the nodes that answer' : 'with all replicas'}${status.fragment_bytes ? ` and ${bytes(status.fragment_bytes)} of fragments` : ''}`,
        ),
        room(status),
      ),
      history && chart('Used space', history, [['used', (step) => step.used_bytes]], bytes),
    ),
    users && spaceUsers(users),
  );
}

/** @returns {View} */
export const overview = () => ({
  head: h('h1', { class: 'unseen' }, 'Overview'),
  sources: isTenant() ? { load: {}, quotas: {} } : { load: {}, history: {}, space: {} },
  render({ status, load, history, space, quotas }) {
    if (!status) return null;
    if (isTenant())
      return [
        safety(status),
        status.findings.length > 0 && problems(status),
        speed(load),
        quotas && quotaSection(quotas),
      ];
    return [safety(status), problems(status), speed(load, history), capacity(status, history, space)];
  },
});
