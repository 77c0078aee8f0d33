// The guests of all hosts, and the view of one guest. The node searches and sorts the list, and sends one page.

import { guestButtons, hostButtons, rollBack, shutDown, takeSnapshot } from '../actions/guests.js';
import { isTenant } from '../api.js';
import { bytes, list, time } from '../format.js';
import { pages, search, table } from '../lists.js';
import { badge, columns, facts, h, heading, link, note, section, title } from '../widgets.js';
import { findingList } from './overview.js';

/** @param {Content[]} parts */
const withCommas = (parts) => (parts.length ? parts.map((part, index) => [index > 0 && ', ', part]) : null);
/** @param {string} name That of a volume or snapshot. */
const volumeLink = (name) => link('volume', name.split('@')[0], name);
/** @param {Guest} guest */
const hostLink = ({ node }) => (node ? link('node', node) : 'none');

/**
 * The guests that have a volume, also those that are shut off. Those of other managers have only holds, and no view.
 * @param {Volume} volume
 */
export function guestLinks({ guests, holds }) {
  const names = new Set([...(guests ?? []), ...holds.map(({ vm }) => vm)]);
  return withCommas([...names].map((name) => (guests?.includes(name) && !isTenant() ? link('guest', name) : name)));
}

/** @param {Guest} guest */
const marks = ({ state, saved, record }) =>
  [state, saved && 'saved', record?.starting && 'starting', record?.moving_to && 'moving'].map(
    (mark) => mark && [' ', badge(mark, mark === 'shut off' ? 'info' : undefined)],
  );

/** @param {Guest} guest */
const failures = ({ record }) =>
  [
    ...(record?.failures ?? []).map((failure) => `A start has failed ${failure}`),
    record?.move_error && `Its move has failed: ${record.move_error}`,
  ].map((text) => text && h('p', { class: 'outcome error' }, text));

/**
 * Says whether a guest restarts after the death of its host, or why not.
 * @type {(guest: Guest, findings: Finding[]) => Content}
 */
function protection({ vm, node, record, host_exemption, protected: isProtected }, findings) {
  if (!record) return [badge('unprotected', 'info'), note('The cluster has no record of it on this host.')];
  if (!isProtected) return badge('unprotected', 'info');
  // Only a finding counts the memory that the other guests of its host would take.
  const finding = findings.find(({ object, message }) => object === `guest ${vm}` && message.includes('not restart'));
  const obstacle =
    record.obstacles.join(', ') ||
    finding?.message.replace(/^.*?: /, '') ||
    (record.wanted && host_exemption && `node ${node} ${host_exemption}`);
  if (obstacle) return [badge('would not restart', 'warning'), note(obstacle)];
  return [
    badge('protected', 'good'),
    record.priority !== 'normal' && ` ${record.priority} priority`,
    !record.wanted && note('It stays off until you start it.'),
  ];
}

/** @type {(hosts: GuestHost[], status: Status) => Content} */
const hostTable = (hosts, { nodes }) =>
  table('Hosts', hosts, [
    ['Node', (host) => link('node', host.node), 'long'],
    [
      'State',
      ({ node, silence }) => {
        const { state = 'unknown', maintenance } = nodes.find(({ name }) => name === node) ?? {};
        return [badge(state), ' ', maintenance && badge('maintenance'), silence && note(silence)];
      },
      'long',
    ],
    ['Guests', (host) => host.guests, 'number'],
    ['Running', (host) => (host.silence ? '?' : host.running), 'number'],
    ['Evacuated', (host) => host.evacuated || null, 'number'],
    ['Actions', hostButtons, 'actions'],
  ]);

/** @param {Finding[]} findings */
const problems = (findings) => findings.length > 0 && section(heading('Problems'), findingList(findings));

/** @returns {View} */
export function guests() {
  const query = { search: '', offset: 0 };
  return {
    head: title('Guests', search(query)),
    sources: { guests: query },
    render: ({ guests, status }) =>
      guests &&
      status && [
        section(
          table(
            'Guests',
            guests.rows,
            [
              ['Name', (row) => [link('guest', row.vm), failures(row)], 'long'],
              ['Host', hostLink],
              ['State', marks],
              ['Protection', (row) => protection(row, status.findings), 'long'],
              [
                'Volumes',
                (row) => withCommas(row.disks.flatMap(({ volume }) => (volume ? volumeLink(volume) : []))),
                'long',
              ],
            ],
            query.search
              ? 'No guest has this text in its name, host or volumes.'
              : 'There are no guests of libvirt that have volumes.',
          ),
          pages(guests, query),
        ),
        section(heading('Hosts', shutDown()), hostTable(guests.hosts, status)),
        problems(status.findings.filter(({ code }) => code.startsWith('GUEST_'))),
      ],
  };
}

/** @type {(guest: Guest, findings: Finding[]) => HTMLElement} */
function properties(guest, findings) {
  const { record } = guest;
  return section(
    columns(
      facts([
        ['Host', hostLink(guest)],
        record?.moving_to && ['Moves to', record.moving_to],
        record?.evacuated_from && ['Evacuated from', record.evacuated_from],
        record && ['Memory', bytes(record.memory_bytes)],
        record && ['UUID', h('code', {}, record.uuid)],
      ]),
      facts([
        ['Protection', protection(guest, findings)],
        record &&
          record.apart_from.length > 0 && [
            'Apart from',
            withCommas(record.apart_from.map((name) => link('guest', name))),
          ],
      ]),
    ),
    failures(guest),
  );
}

/** @type {(guest: Answers['guest'][number], status: Status) => Content} */
const details = (guest, { nodes, findings }) => [
  title([guest.vm, marks(guest)], guestButtons(guest, nodes)),
  properties(guest, findings),
  section(
    heading('Disks'),
    table(
      'Disks',
      guest.disks,
      [
        ['Disk', (disk) => disk.target],
        ['Volume', (disk) => (disk.volume ? volumeLink(disk.volume) : 'a local file'), 'long'],
        ['Bus', (disk) => disk.bus],
        ['Format', (disk) => disk.format],
        ['Backing files', (disk) => withCommas(disk.backing.map(volumeLink)), 'long'],
      ],
      'Its volumes are deleted.',
    ),
  ),
  section(
    heading('Snapshots', takeSnapshot(guest, nodes)),
    table(
      'Snapshots',
      guest.snapshots,
      [
        ['Name', (row) => row.name, 'long'],
        ['Taken', (row) => time(row.created_unix_ms)],
        ['Volumes', (row) => list(row.parts.map((part) => part.split('@')[0])), 'long'],
        ['Actions', (row) => rollBack(guest, row), 'actions'],
      ],
      'It has no snapshots.',
    ),
  ),
];

/** @type {(name: string) => View} */
export const guest = (name) => ({
  sources: { guest: { name } },
  render({ guest: all, status }) {
    if (!all || !status) return null;
    if (!all.length) return note(`The cluster has no guest ${name}.`);
    return [
      all.map((one) => details(one, status)),
      problems(status.findings.filter(({ object }) => object === `guest ${name}`)),
    ];
  },
});
