// The disks of one node: their use and their health, the unused disks of its host, and the changes of both.

import { button } from '../actions/dialog.js';
import { checkbox } from '../actions/fields.js';
import { nodePlan } from '../actions/plans.js';
import { continueAt, may, session } from '../api.js';
import { bytes, count, latency, list } from '../format.js';
import { table } from '../lists.js';
import { storeState } from '../pictures/racks.js';
import { badge, facts, h, hashOf, heading, meter, note, section } from '../widgets.js';

const DETECTED = 'as the kernel reports it';

/** @param {NodePlan} answer */
const plan = (answer) => nodePlan(answer, true);

/** @type {(unused: UnusedDisk[], value?: string) => Field[]} */
const newDisk = (unused, value) => [
  {
    name: 'path',
    label: 'Path of the new disk',
    hint: '/dev/sdc',
    value,
    isRequired: true,
    suggestions: unused.map((disk) => [disk.path, `${bytes(disk.size_bytes)} ${disk.model ?? disk.media}`]),
  },
  { name: 'media', label: 'Kind', flag: '--type', options: [DETECTED, 'ssd', 'hdd'], present: DETECTED },
];

/** @type {(node: string, unused: UnusedDisk[], path?: string) => Content} */
const add = (node, unused, path) =>
  button('add_device', path ? ['Add', path] : 'Add disk', () => ({
    title: `Add a disk to ${node}`,
    text: 'The node formats an empty disk, and refuses one that has content.',
    fields: [...newDisk(unused, path), checkbox('is_cache', 'Use it as a cache', () => ['--role', 'cache'])],
    given: { node },
    command: ({ path }) => ['device', 'add', node, path],
    done: ({ device, memory }) => `Disk ${device} is added${memory && `; ${memory}`}.`,
  }));

/** @type {(node: string, device: Device, unused: UnusedDisk[]) => Content} */
function buttons(node, device, unused) {
  const [old, hasStore] = [device.device, device.role === 'capacity'];
  return [
    device.role === 'capacity' && device.leaving
      ? button('add_device', ['Keep', old], () => ({
          title: `Cancel the removal of ${old}?`,
          given: { node, path: old },
          command: () => ['device', 'add', node, old],
          done: `Disk ${old} stays.`,
        }))
      : hasStore &&
        button('replace_device', ['Replace', old], () => ({
          title: `Replace ${old} of ${node}`,
          text: 'The node adds the new disk, moves the data off the old one, and then erases that.',
          fields: newDisk(unused),
          given: { node, old },
          command: ({ path }) => ['device', 'replace', node, old, path],
          /** @param {NodePlan & { media: string }} answer */
          plan: (answer) => [
            facts([
              [
                'New disk',
                answer.media === device.media ? answer.media : `${answer.media}, but the old one is ${device.media}`,
              ],
            ]),
            plan(answer),
          ],
          done: 'The replacement has begun. "Tasks" shows its progress.',
        })),
    button('remove_device', ['Remove', old], () => ({
      title: `Remove ${old} of ${node}?`,
      text: 'The node moves all data off it, and then erases it.',
      given: { node, path: old },
      command: () => ['device', 'remove', node, old],
      isDangerous: true,
      plan,
      done: `Disk ${old} is ${hasStore ? 'leaving' : 'removed'}.`,
    })),
  ];
}

/** @param {string} path A long one breaks after its slashes. */
const pathOf = (path) => path.split(/(?<=\/)/).map((part) => [part, h('wbr')]);

/** @param {Device} device */
function state(device) {
  const own = device.role === 'capacity' ? storeState(device) : device.problem ? 'failed' : 'ok';
  const warnings = device.disk?.warnings ?? [];
  return [
    badge(own === 'ok' && warnings.length ? 'failing' : own),
    device.disk?.problem && [' ', badge('health unknown', device.disk.model ? 'warning' : 'info')],
    device.disk?.is_too_hot && [' ', badge('too hot', 'warning')],
  ];
}

/** @param {Device} device */
function condition(device) {
  const { wear_percent, celsius, media_errors, problem, warnings = [] } = device.disk ?? {};
  const checksums = device.role === 'capacity' ? device.checksum_errors : null;
  const reported = list([
    wear_percent != null && `${wear_percent} % worn`,
    celsius != null && `${celsius} °C`,
    media_errors != null && count(media_errors, 'media error'),
  ]);
  const figures = list([
    problem,
    reported && (problem ? `last report: ${reported}` : reported),
    checksums != null && count(checksums, 'checksum error'),
  ]);
  const alarms = [device.problem, ...warnings].filter(Boolean);
  return alarms.length ? [alarms.map((text) => h('p', { class: 'outcome warning' }, text)), figures] : figures;
}

/** @type {(host: Host, unused?: UnusedDisk[]) => Content} */
function unusedDisks({ name, page }, unused) {
  if (name !== session.node) {
    if (!page?.startsWith('https://')) return note('They are unknown while the node serves no page.');
    const onclick = () => continueAt(page, hashOf('node', name));
    return [
      note('Each node finds the disks of its own host.'),
      h('button', { onclick }, `Find them on the page of ${name}`),
    ];
  }
  return (
    unused &&
    table(
      'Unused disks',
      unused,
      [
        ['Disk', (disk) => disk.path],
        ['Model', (disk) => list([disk.model, disk.serial]), 'long'],
        ['Kind', (disk) => disk.media],
        ['Size', (disk) => bytes(disk.size_bytes), 'number'],
        ['Actions', (disk) => add(name, unused, disk.path), 'actions'],
      ],
      'The host has no further disk without partitions or a file system.',
    )
  );
}

/** @type {(host: Host, devices?: Device[], unused?: UnusedDisk[]) => Content} */
export const disks = (host, devices, unused) => [
  section(
    heading('Disks', add(host.name, unused ?? [])),
    devices &&
      table(
        'Disks',
        devices.toSorted((a, b) => a.device.localeCompare(b.device, 'en', { numeric: true })),
        [
          ['Disk', (row) => [pathOf(row.device), note(list([row.media, row.disk?.model, row.disk?.serial]))], 'long'],
          ['State', state],
          [
            'Used',
            (row) =>
              row.role === 'cache'
                ? `cache of ${bytes(row.size_bytes)}`
                : [
                    `${bytes(row.used_bytes)} of ${bytes(row.capacity_bytes)}`,
                    meter((row.used_bytes ?? 0) / row.capacity_bytes, 'Used'),
                  ],
          ],
          ['Write p99', (row) => latency(row.role === 'cache' ? null : row.write_us_p99), 'number'],
          ['Condition', condition, 'long'],
          ['Actions', (row) => buttons(host.name, row, unused ?? []), 'actions'],
        ],
        'It has no disks.',
      ),
  ),
  may('add_device') && section(heading('Unused disks'), unusedDisks(host, unused)),
];
