// The first view. It answers four questions, in the order of their urgency.

import { bytes, chart, count, duration, h, latency, meter, note, percent, rate, reasons, section, volumeLink } from './widgets.js';

// From this share on, `health` reports a store as full.
const FULL = 0.95;
const FINDINGS_MAX = 30;
const FORECAST_MS_MAX = 3 * 31536e6;

function verdict({ groups, findings, leader, resync, isStale }) {
  const has = (code) => findings.some((finding) => finding.code === code);
  const part = (number) => `${number} of ${count(groups.total, 'group')}`;
  if (isStale) return ['warning', 'Unknown: this node does not answer', 'Open the page of another node.'];
  if (has('STORE_DATA_LOST')) return ['error', 'Some data is lost', 'An object store or file system had its only copy on a node that was given up.'];
  if (has('DATA_LOST')) return ['error', 'Some data is lost', 'All replicas of some data were given up or are damaged.'];
  if (has('COLD_DATA_LOST')) return ['error', 'Some data is lost', 'Too few intact fragments of some cold data are left.'];
  if (!leader) return ['error', 'Unknown: the cluster has no leader', 'Too few voters are up, so all I/O waits. No stored data is changed.'];
  if (groups.inactive) return ['error', 'Some data cannot be reached', `${part(groups.inactive)} have too few replicas, so their I/O has stopped.`];
  if (groups.cold_unavailable) return ['error', 'Some data cannot be reached', `${part(groups.cold_unavailable)} have too few live keepers to read all cold data.`];
  if (has('REQUESTS_WAITING')) return ['error', 'Some I/O waits', 'Requests of clients have waited for 10 s or more. The findings name what they wait for.'];
  if (has('SCRUB_ERRORS')) return ['error', 'Some data is damaged', 'A scrub has found pages that no replica can repair, or replicas that differ.'];
  if (has('STATE_UNKNOWN')) return ['error', 'Unknown: a node does not report', 'It counts as up, but may have stopped. Stop no other node now.'];
  if (has('NODE_ISOLATED')) return ['warning', 'Yes, but a node is set aside', 'Its links are broken, so its own clients may wait or fail. The other nodes go on without it.'];
  if (groups.degraded) {
    const risk = groups.at_risk ? ` One more failure stops ${part(groups.at_risk)}.` : '';
    const end = resync.left_ms ? ` The copies are complete in about ${duration(resync.left_ms)}.` : '';
    return ['warning', 'Yes, but with fewer copies than wanted', `${part(groups.degraded)} lack a replica${groups.lacking_fragments ? ' or fragments' : ''}. No request has waited long.${risk}${end}`];
  }
  return ['good', 'Yes', groups.total ? 'All data has the replicas that its policy asks for, and each is up to date.' : 'The cluster has no data yet.'];
}

function safety(status) {
  const [tone, answer, detail] = verdict(status);
  const tiles = [
    ['Nodes up', `${status.nodes.filter((node) => node.state === 'up').length} of ${status.nodes.length}`],
    ['Complete groups', `${status.groups.healthy} of ${status.groups.total}`],
    ['Volumes', rate(status.volume_count)],
    ['Buckets', rate(status.object_stores.reduce((sum, store) => sum + store.bucket_count, 0))],
    ['File systems', rate(status.file_systems.length)],
  ];
  return section('Is my data safe?',
    h('p', { class: `verdict ${tone}` }, answer), h('p', {}, detail),
    h('dl', { class: 'tiles' }, tiles.map(([name, value]) => h('div', {}, h('dt', {}, name), h('dd', {}, value)))));
}

function problems({ findings }, isTenant) {
  const one = ({ severity, code, object, message, remedy }) =>
    h('div', { class: `finding ${severity}` },
      h('p', {}, h('strong', {}, object), `: ${message} `, h('span', { class: 'badge' }, `${severity} ${code}`)),
      note(`What to do: ${remedy}`));
  return section('What is wrong, and what do I do?',
    findings.every((finding) => finding.severity === 'info') && h('p', {}, isTenant ? 'Only operators and viewers see this.' : 'Nothing is wrong.'),
    findings.slice(0, FINDINGS_MAX).map(one),
    findings.length > FINDINGS_MAX && note(`xsan-cli health lists ${findings.length - FINDINGS_MAX} more.`));
}

function speed(measured, history) {
  const both = (field) => [['reads', (step) => step.reads[field]], ['writes', (step) => step.writes[field]]];
  const subject = (name) => (measured.load.volumes.some((row) => row.label === name && row.volume !== name) ? name : volumeLink(name));
  return section('What is slow, and why?',
    h('div', {},
      !measured ? note('Measuring…') : measured.slowest.length ? note('The volumes with the longest latency, in the last second:') : h('p', {}, 'No client reads or writes now.'),
      measured?.slowest.map((why) => reasons(why, [subject(why.volume), ':']))),
    history && h('div', { class: 'columns' },
      chart('Mean latency', history, both('us_mean'), latency),
      chart('Operations per second', history, both('per_second'), rate),
      chart('Data per second', history, both('bytes_per_second'), bytes)));
}

/** The node that is full first decides, because a full store refuses writes. */
function forecast({ nodes }, history) {
  const known = nodes.filter((node) => node.capacity_bytes && node.used_bytes != null);
  const full = known.find((node) => node.stores.some((store) => store.used_bytes > FULL * store.capacity_bytes));
  if (full) return ['error', 'Now', `A store of ${full.name} is more than ${percent(FULL)} full.`];
  const growing = known.map((node) => ({ node, growth: history?.growth_bytes_per_second[node.name] })).filter(({ growth }) => growth != null);
  if (!growing.length) return ['', 'No forecast yet', 'It needs nodes that have run for ten minutes.'];
  const leftMs = ({ node, growth }) => (growth > 0 ? (1000 * (FULL * node.capacity_bytes - node.used_bytes)) / growth : Infinity);
  const first = growing.reduce((a, b) => (leftMs(b) < leftMs(a) ? b : a));
  if (leftMs(first) > FORECAST_MS_MAX) return ['good', 'Not within three years', 'That holds if the used space grows as it has recently.'];
  const tone = leftMs(first) < 2 * 864e5 ? 'error' : leftMs(first) < 30 * 864e5 ? 'warning' : 'good';
  return [tone, `In about ${duration(leftMs(first))}`, `${first.node.name} is full first, if it goes on growing by ${bytes(first.growth * 86400)} a day.`];
}

function space(status, history) {
  const [tone, answer, detail] = forecast(status, history);
  const share = status.used_bytes / (status.capacity_bytes || 1);
  return section('When will space run out?',
    h('div', { class: 'columns' },
      h('div', {},
        h('p', { class: `verdict ${tone}` }, answer), h('p', {}, detail), h('p', {}, meter(share, 'Used space')),
        note(`${bytes(status.used_bytes)} of ${bytes(status.capacity_bytes)} used (${percent(share)}), with all replicas${status.fragment_bytes ? ` and ${bytes(status.fragment_bytes)} of fragments` : ''}`),
        status.usable.length > 0 && note(`Room for ${status.usable.map((one) => `${bytes(one.free_bytes)} as ${one.layout}`).join(', or ')}`)),
      history && chart('Used space', history, [['used', (step) => step.used_bytes]], bytes)));
}

export function overview(session) {
  const isTenant = session.role === 'tenant';
  return {
    sources: { load: {}, ...(!isTenant && { history: {} }) },
    render: ({ status, load, history }) =>
      status && [safety(status), problems(status, isTenant), speed(load, history), space(status, history)],
  };
}
