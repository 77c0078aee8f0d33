// The views of nodes, volumes, buckets, file systems, mirrors, tasks and events.
// A view names its sources with their queries, and makes its content from their answers. `head` is made only once.

import { cancelTask, createVolume, deleteSnapshot, nodeButtons, volumeButtons } from './actions.js';
import { badge, bytes, count, duration, facts, h, latency, meter, note, percent, rate, reasons, section, table, time, volumeLink } from './widgets.js';

const policyName = ({ policy, policy_is_label }) => (policy_is_label ? `${policy} (label)` : policy);

const title = (text, ...others) => h('div', { class: 'bar' }, h('h1', {}, text), others);
const changed = () => dispatchEvent(new Event('changed'));
const list = (names) => names?.join(', ') || null;

function storeState(store) {
  if (store.failed) return 'failed';
  return store.used_bytes == null ? 'unknown' : store.used_bytes > 0.95 * store.capacity_bytes ? 'full' : store.checksum_errors ? 'errors' : 'ok';
}

function node(one, load) {
  const marks = [one.state, ...['leader', 'voter', 'maintenance', 'leaving', 'fenced'].filter((mark) => one[mark])];
  const flow = (traffic) => `${rate(traffic.per_second)}/s, ${bytes(traffic.bytes_per_second)}/s`;
  return h('section', { 'aria-label': one.name },
    h('div', { class: 'bar' }, h('h2', {}, one.name, marks.map((mark) => [' ', badge(mark)])), nodeButtons(one)),
    h('div', { class: 'columns' },
      facts([
        ['Address', one.address],
        !['', 'default'].includes(one.failure_domain) && ['Failure domain', one.failure_domain],
        ['Groups', `primary of ${one.primary_groups}, replica of ${one.member_groups}, learner of ${one.learner_groups}${one.keeper_groups ? `, keeper of ${one.keeper_groups}` : ''}`],
        ['Release', one.release || '?'],
        load && ['Its clients', `read ${flow(load.reads)}; write ${flow(load.writes)}`],
      ]),
      table(`Cores of ${one.name}`, load?.shards ?? [], [
        ['Shard', (shard) => shard.shard],
        ['Core', (shard) => shard.core],
        ['Load', (shard) => meter(shard.busy_share, 'Busy')],
        ['Busy', (shard) => percent(shard.busy_share), 'number'],
        ['Waits for the core', (shard) => percent(shard.wait_share), 'number'],
      ])),
    table(`Devices of ${one.name}`, one.stores, [
      ['Device', (store) => store.device, 'long'],
      ['Kind', (store) => store.media],
      ['State', (store) => badge(storeState(store))],
      ['Space', (store) => store.used_bytes != null && meter(store.used_bytes / store.capacity_bytes, 'Used')],
      ['Used', (store) => `${bytes(store.used_bytes)} of ${bytes(store.capacity_bytes)}`, 'number'],
      ['Write p99', (store) => latency(store.write_us_p99), 'number'],
      ['Checksum errors', (store) => store.checksum_errors, 'number'],
    ], 'It has no devices.'),
    one.stores.filter((store) => store.problem).map((store) => note(`${store.device}: ${store.problem}`)));
}

export const nodes = () => ({
  head: title('Nodes'),
  sources: { load: {} },
  render: ({ status, load }) => status?.nodes.map((one) => node(one, load?.load.nodes.find((row) => row.node === one.name))),
});

/** The node selects the rows of a long list. These change its query. */
const choose = (query, field) => (event) => {
  Object.assign(query, { [field]: event.target.value, offset: 0 });
  changed();
};
const search = (query) => h('input', { type: 'search', placeholder: 'Search', 'aria-label': 'Search by name', oninput: choose(query, 'search') });

function pages({ total, offset, limit, rows }, query) {
  const step = (label, to, isPossible) =>
    h('button', { disabled: !isPossible, onclick: () => { query.offset = Math.max(0, to); changed(); } }, label);
  return (total > limit || offset > 0) && h('div', { class: 'bar' },
    note(`${rate(offset + 1)} to ${rate(offset + rows.length)} of ${rate(total)}`),
    step('Previous', offset - limit, offset > 0), step('Next', offset + limit, offset + limit < total));
}

export function volumes() {
  const query = { search: '', order: 'state', offset: 0 };
  const orders = [['state', 'Problems first, then by name'], ['size', 'Largest first'], ['used', 'Most used space first']];
  const order = h('select', { 'aria-label': 'Order', onchange: choose(query, 'order') }, orders.map(([value, text]) => h('option', { value }, text)));
  return {
    head: title('Volumes', search(query), order, createVolume()),
    sources: { volumes: query },
    render: ({ volumes }) => volumes && section(null,
      table('Volumes', volumes.rows, [
        ['Name', (row) => volumeLink(row.name), 'long'],
        ['State', (row) => badge(row.state)],
        ['Size', (row) => bytes(row.size_bytes), 'number'],
        ['Used', (row) => bytes(row.used_bytes), 'number'],
        ['Replicas', (row) => row.replica_count, 'number'],
        ['Policy', (row) => policyName(row)],
        ['Guests', (row) => list(row.holds.map((hold) => hold.vm)), 'long'],
        ['Open at', (row) => list(row.attached), 'long'],
      ], query.search ? 'No volume has this text in its name.' : 'The cluster has no volumes.'),
      pages(volumes, query)),
  };
}

function limits(given) {
  const parts = [['iops_max', (n) => `at most ${rate(n)} operations/s`], ['bytes_per_second_max', (n) => `at most ${bytes(n)}/s`], ['iops_min', (n) => `at least ${rate(n)} operations/s`]];
  return list(parts.filter(([field]) => given?.[field]).map(([field, text]) => text(given[field]))) ?? 'none';
}

const STAGES = {
  limit: 'the wait for its limits', retry: 'failed attempts', network: 'to the primary and back',
  primary: 'reads at the replica', replicas: 'writes, until the last replica has them',
};

function coldFacts(footprint) {
  const { erasure, cold_media, cold_after_ms, hot_bytes, cold_bytes, raw_bytes, failures_survived } = footprint ?? {};
  if (!cold_after_ms && !cold_bytes) return [];
  return [
    cold_after_ms && ['Cold data', `${erasure ?? 'copies'}${cold_media ? ` on ${cold_media}` : ''} after ${duration(cold_after_ms)} without a write`],
    ['Data', `${bytes(hot_bytes)} hot, ${bytes(cold_bytes)} cold, with snapshots and clones`],
    ['Space', `${bytes(raw_bytes)} on all nodes`],
    ['Survives', failures_survived == null ? 'some data is lost or out of reach' : `the loss of ${count(failures_survived, 'node')} now`],
  ];
}

function volumeDetails({ volume, snapshots, uses, why }) {
  const cold = coldFacts(volume.footprint);
  const stages = uses.flatMap((use) => Object.keys(STAGES).filter((name) => use.stages[name]).map((name) => ({ node: use.node, name, ...use.stages[name] })));
  return [
    title([volume.name, ' ', badge(volume.state)], volumeButtons(volume)),
    section(null, h('div', { class: 'columns' },
      facts([
        ['Size', bytes(volume.size_bytes)],
        ['Used', `${bytes(volume.used_bytes)}${cold.length ? '' : ' in each replica'}`],
        ...cold,
        ['Policy', policyName(volume)],
        volume.absent_clients.length > 0 && ['Absent clients', list(volume.absent_clients)],
        ['Replicas', `${volume.replica_count} (${volume.min_replicas} needed for I/O)`],
        volume.moving_to && ['Moves to', volume.moving_to],
        ['Limits', limits(volume.limits)],
      ]),
      facts([
        ['Guests', list(volume.holds.map((hold) => `${hold.vm} at ${hold.node}`)) ?? 'none'],
        ['Open at', list(volume.attached) ?? 'no node'],
        ['Created', time(volume.created_unix_ms)],
        ['Addresses', volume.nbd.map((address) => h('div', {}, h('code', {}, address)))],
      ]))),
    section('Latency',
      h('div', {}, why.operations_per_second ? reasons(why, 'Now:') : note('No client reads or writes now.')),
      table('Stages', stages, [
        ['Through', (row) => row.node],
        ['Stage, since the start of the node', (row) => `${row.name}: ${STAGES[row.name]}`],
        ['Count', (row) => rate(row.count), 'number'],
        ['Median', (row) => latency(row.us_p50), 'number'],
        ['p99', (row) => latency(row.us_p99), 'number'],
        ['Longest', (row) => latency(row.us_max), 'number'],
      ])),
    section('Snapshots', table('Snapshots', snapshots.toReversed(), [
      ['Name', (row) => row.name.slice(row.volume.length + 1), 'long'],
      ['Taken', (row) => time(row.created_unix_ms)],
      ['Used', (row) => bytes(row.used_bytes), 'number'],
      ['Its deletion frees', (row) => bytes(row.freed_bytes), 'number'],
      ['Clones', (row) => list(row.clones), 'long'],
      ['', (row) => deleteSnapshot(row.name), 'number'],
    ], 'It has no snapshots.')),
  ];
}

export const volume = (_, name) => ({ sources: { volume: { name } }, render: ({ volume }) => volume && volumeDetails(volume) });

const storeColumns = [
  ['Policy', (row) => (row.moving_to ? `${row.policy}; moves to ${row.moving_to}` : row.policy)],
  ['Replicas', (row) => row.replica_count, 'number'],
  ['Service at', (row) => row.node ?? badge('no node')],
  ['Created', (row) => time(row.created_unix_ms)],
];

export function buckets() {
  const query = { search: '', offset: 0 };
  return {
    head: title('Buckets', search(query)),
    sources: { buckets: query },
    render: ({ buckets }) => buckets && section(null,
      table('Buckets', buckets.rows, [['Name', (row) => row.name, 'long'], ['Object store', (row) => row.store], ...storeColumns],
        query.search ? 'No bucket has this text in its name.' : 'The cluster has no buckets. xsan-cli bucket create makes one.'),
      pages(buckets, query)),
  };
}

export const files = () => ({
  head: title('File systems'),
  render: ({ status }) => status && section(null,
    table('File systems', status.file_systems, [['Name', (row) => row.name, 'long'], ...storeColumns],
      'The cluster has no file systems. xsan-cli fs create makes one.')),
});

export const mirrors = () => ({
  head: title('Mirrors and backups'),
  sources: { mirrors: {} },
  render: ({ mirrors }) => mirrors && [
    section('Mirrors', table('Mirrors', mirrors.mirrors, [
      ['Name', (row) => row.name, 'long'],
      ['This site', (row) => row.role],
      ['Peer', (row) => row.peer],
      ['State', (row) => badge(row.state)],
      ['Age of the newest point', (row) => (row.newest ? duration(row.age_ms) : 'no point'), 'number'],
      ['Transfer', (row) => row.percent != null && meter(row.percent / 100, 'Done', '')],
      ['Problem', (row) => row.problem, 'long'],
    ], 'The cluster has no mirrors. xsan-cli mirror create makes one.')),
    section('Backup schedules', table('Backup schedules', mirrors.backups, [
      ['Name', (row) => row.name, 'long'],
      ['Repository', (row) => row.repository, 'long'],
      ['State', (row) => badge(row.state)],
      ['Age of the last backup', (row) => (row.point ? duration(row.age_ms) : 'no backup'), 'number'],
      ['Problem', (row) => row.problem, 'long'],
    ], 'The cluster has no schedules. xsan-cli backup schedule create makes one.')),
  ],
});

export const tasks = () => ({
  head: title('Tasks'),
  sources: { tasks: {} },
  render: ({ tasks }) => tasks && section(null, table('Tasks', tasks, [
    ['Task', (row) => row.id],
    ['State', (row) => badge(row.state)],
    ['Object', (row) => row.object, 'long'],
    ['Progress', (row) => row.percent != null && meter(row.percent / 100, 'Done', '')],
    ['Detail', (row) => row.detail, 'long'],
    ['', cancelTask, 'number'],
  ], 'No long work is in progress.')),
});

export const events = () => ({
  head: title('Events'),
  sources: { events: {} },
  render: ({ events }) => events && section(null,
    table('Events', events.events.toReversed(), [
      ['Time', (row) => time(row.unix_ms)],
      ['Event', (row) => row.event],
      ['Message', (row) => row.message, 'long'],
      ['Seen by', (row) => row.seen_by],
    ], 'There are no events.'),
    events.silent_nodes.length > 0 && note(`The events of ${count(events.silent_nodes.length, 'node')} are missing: ${list(events.silent_nodes)}.`)),
});
