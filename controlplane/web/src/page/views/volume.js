// The view of one volume: its properties, its snapshots and clones, and its latency.

import { button, deleteButton } from '../actions/dialog.js';
import { newName, snapshotName } from '../actions/fields.js';
import { bytes, count, duration, latency, list, rate, time } from '../format.js';
import { table } from '../lists.js';
import { familyTree, originOf } from '../pictures/family.js';
import { reasons, writePath } from '../pictures/stages.js';
import { badge, columns, facts, h, heading, note, section, title } from '../widgets.js';
import { quotaFact } from './access.js';
import { guestLinks } from './guests.js';
import { changePolicy, describeLimits, describeSchedule, limitFields } from './policies.js';
import { policyName } from './volumes.js';

const ADDRESSES_MAX = 3;
const STAGES = Object.entries({
  limit: 'the wait for its limits',
  retry: 'failed attempts',
  network: 'to the primary and back',
  primary: 'reads at the replica',
  replicas: 'writes, until the last replica has them',
});

/** @type {Column<FileSnapshot>[]} */
export const SNAPSHOT_COLUMNS = [
  ['Name', (row) => [row.name.split('@')[1], ' ', row.is_scheduled && badge('scheduled', 'info')], 'long'],
  ['Taken', (row) => time(row.created_unix_ms)],
  ['Used', (row) => bytes(row.used_bytes), 'number'],
  ['Its deletion frees', (row) => bytes(row.freed_bytes), 'number'],
];

/** @param {FileSnapshot[]} snapshots Those of a volume or file system that is deleted. */
export function describeLoss(snapshots) {
  const scheduled = list(snapshots.map((one) => one.is_scheduled && one.name));
  return `Its data is lost for good.${scheduled ? ` So are its scheduled snapshots: ${scheduled}.` : ''}`;
}

/** @type {(volume: Volume, snapshots: Snapshot[]) => Content} */
function buttons(volume, snapshots) {
  const { name } = volume;
  return [
    button('grow_volume', 'Grow', () => ({
      title: `Grow ${name}`,
      text: `It has ${bytes(volume.size_bytes)} now.`,
      fields: [{ name: 'size', label: 'New size', hint: '200GiB', isRequired: true }],
      given: { name },
      command: ({ size }) => ['volume', 'resize', name, '--size', size],
      done: `Volume ${name} has its new size.`,
    })),
    button('limit_volume', 'Set limits', () => ({
      title: `Set the limits of ${name}`,
      text: 'They apply at once.',
      fields: limitFields(volume.limits),
      given: { name },
      command: () => ['volume', 'qos', name],
      done: `The limits of ${name} are set.`,
    })),
    changePolicy('volume', volume),
    button('rename_volume', 'Rename', () => ({
      title: `Rename ${name}`,
      fields: [{ ...newName(), name: 'new_name' }],
      given: { name },
      command: ({ new_name }) => ['volume', 'rename', name, new_name],
      done: (renamed) => `Volume ${name} is now ${renamed.name}.`,
      next: '#volumes',
    })),
    deleteButton('delete_volume', {
      noun: 'volume',
      name,
      command: 'volume',
      text: snapshots.some((one) => one.is_scheduled)
        ? 'Its data is lost for good. From feature level 8 on, its scheduled snapshots stay for their period.'
        : describeLoss(snapshots),
      next: '#volumes',
    }),
  ];
}

/** @param {Snapshot} snapshot */
const snapshotButtons = ({ name: snapshot, volume, created_unix_ms }) => [
  button('clone_snapshot', ['Clone', snapshot], () => ({
    title: `Clone ${snapshot}`,
    text: 'The new volume shares the data of the snapshot.',
    fields: [newName()],
    given: { snapshot },
    command: ({ name }) => ['volume', 'clone', snapshot, name],
    done: ({ name }) => `Volume ${name} is created.`,
  })),
  button('roll_back_volume', ['Roll back', snapshot], () => ({
    title: `Roll back to ${snapshot}?`,
    text: `${volume} loses all writes since ${time(created_unix_ms)}.`,
    given: { snapshot },
    command: () => ['snapshot', 'rollback', snapshot],
    isDangerous: true,
    done: `Volume ${volume} is rolled back.`,
  })),
  deleteButton('delete_snapshot', {
    noun: 'snapshot',
    name: snapshot,
    command: 'snapshot',
    text: 'Its content is lost for good.',
  }),
];

/** @param {string} volume */
const takeSnapshot = (volume) =>
  button('create_snapshot', 'Take snapshot', () => ({
    title: `Take a snapshot of ${volume}`,
    fields: [snapshotName(volume)],
    command: ({ name }) => ['snapshot', 'create', `${volume}@${name}`],
    done: ({ created }) => `Snapshot ${created} is taken.`,
  }));

/** @type {(name: string, origin: Snapshot) => Content} */
const flatten = (name, origin) =>
  button('flatten_volume', 'Flatten', () => ({
    title: `Flatten ${name}?`,
    text: `It keeps its content, and no longer prevents the deletion of ${origin.name}.`,
    given: { name },
    command: () => ['volume', 'flatten', name],
    done: `Volume ${name} is flattened.`,
  }));

/** @type {(footprint: Footprint | null) => ([string, string] | false)[]} */
function coldFacts(footprint) {
  if (!footprint?.cold_after_ms && !footprint?.cold_bytes) return [];
  const { erasure, cold_media, cold_after_ms, hot_bytes, cold_bytes, raw_bytes, failures_survived } = footprint;
  const layout = `${erasure ?? 'copies'}${cold_media ? ` on ${cold_media}` : ''}`;
  return [
    cold_after_ms != null && ['Cold data', `${layout} after ${duration(cold_after_ms)} without a write`],
    ['Data', `${bytes(hot_bytes)} hot, ${bytes(cold_bytes)} cold, with snapshots and clones`],
    ['Space', `${bytes(raw_bytes)} on all nodes`],
    [
      'Survives',
      failures_survived == null
        ? 'some data is lost or out of reach'
        : `the loss of ${count(failures_survived, 'node')} now`,
    ],
  ];
}

/** @type {(volume: Volume, policies?: Policy[], quotas?: Quota[]) => HTMLElement} */
function properties(volume, policies, quotas = []) {
  const cold = coldFacts(volume.footprint);
  const policy = policies?.find(({ name }) => name === volume.policy && !volume.policy_is_label);
  return section(
    columns(
      facts([
        ['Size', bytes(volume.size_bytes)],
        ['Used', `${bytes(volume.used_bytes)}${cold.length ? '' : ' in each replica'}`],
        ...cold,
        ['Policy', policyName(volume)],
        ['Replicas', `${volume.replica_count} (${volume.min_replicas} needed for I/O)`],
        volume.moving_to != null && ['Moves to', volume.moving_to],
        ['Limits', describeLimits(volume.limits) ?? 'none'],
        ...quotas.filter(({ prefix }) => volume.name.startsWith(prefix)).map(quotaFact),
        ['Snapshots', policies ? ((policy && describeSchedule(policy)) ?? 'its policy has no schedule') : '?'],
      ]),
      facts([
        ['Guests', guestLinks(volume) ?? 'none'],
        volume.holds.length > 0 && ['Held by', list(volume.holds.map((hold) => `${hold.vm} at ${hold.node}`))],
        ['Open at', list(volume.attached) ?? 'no node'],
        volume.absent_clients.length > 0 && ['Absent clients', list(volume.absent_clients)],
        volume.nvme_hosts.length > 0 && ['NVMe hosts', list(volume.nvme_hosts)],
        ['Created', time(volume.created_unix_ms)],
        [
          'Addresses',
          [
            volume.nbd.slice(0, ADDRESSES_MAX).map((address) => h('div', {}, h('code', {}, address))),
            volume.nbd.length > ADDRESSES_MAX && 'or any other node',
          ],
        ],
      ]),
    ),
  );
}

/** @type {(volume: Volume, measured: Answers['volume']) => Content} */
function latencies(volume, { uses, why }) {
  const rows = uses.flatMap(({ node, stages }) =>
    STAGES.flatMap(([name, text]) => (stages[name] ? { node, name, text, ...stages[name] } : [])),
  );
  return [
    why.operations_per_second ? reasons(why, 'Now:') : note('No client reads or writes now.'),
    uses.map((use) => writePath(volume, use, why)),
    table('Stages', rows, [
      ['Stage', (row) => `${row.name}: ${row.text}`, 'long'],
      ['Through', (row) => row.node],
      ['Count', (row) => rate(row.count), 'number'],
      ['Median', (row) => latency(row.us_p50), 'number'],
      ['p99', (row) => latency(row.us_p99), 'number'],
      ['Longest', (row) => latency(row.us_max), 'number'],
    ]),
  ];
}

/** @type {(name: string) => View} */
export const volume = (name) => ({
  sources: { family: { name }, policies: {}, quotas: {}, volume: { name } },
  render({ family, policies, quotas, volume: measured }) {
    if (!family) return null;
    const { volume, snapshots } = family;
    const [own, origin] = [snapshots.filter((one) => one.volume === name), originOf(name, snapshots)];
    return [
      title([name, ' ', badge(volume.state)], buttons(volume, own)),
      properties(volume, policies, quotas),
      section(
        heading('Snapshots', takeSnapshot(name)),
        table(
          'Snapshots',
          own.toReversed(),
          [...SNAPSHOT_COLUMNS, ['Actions', snapshotButtons, 'actions']],
          'It has no snapshots.',
        ),
      ),
      (origin || own.some((one) => one.clones.length)) &&
        section(heading('Family', origin && flatten(name, origin)), familyTree(name, snapshots)),
      section(heading('Latency'), measured ? latencies(volume, measured) : note('Measuring…')),
    ];
  },
});
