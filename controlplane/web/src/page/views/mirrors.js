// The mirrors of this cluster, and their peers.

import { button, deleteButton } from '../actions/dialog.js';
import { EVERY, nameList, names, newName, sizeLimit, wholeNumber } from '../actions/fields.js';
import { duration, interval, latency, list, time } from '../format.js';
import { table } from '../lists.js';
import { copyable, heading, meter, note, periodicState, section, title } from '../widgets.js';

/** @type {Field} */
const KEEP = { name: 'keep', label: 'Points to keep', flag: '--keep', parse: wholeNumber };

/** @param {Peer[]} peers */
const createMirror = (peers) =>
  button('create_mirror', 'Create mirror', () => ({
    title: 'Create a mirror',
    text: 'This cluster becomes its primary. Separate names by commas.',
    fields: [
      newName(),
      { name: 'volumes', label: 'Volumes', parse: names, flag: names },
      {
        name: 'file_systems',
        label: 'File systems',
        parse: names,
        flag: (text) => names(text).map((name) => `${name}:`),
      },
      nameList('object_stores', 'Object stores', '--store', ''),
      { name: 'peer', label: 'To peer', flag: '--to', options: peers.map(({ name }) => name) },
      { ...EVERY, value: '5min' },
      sizeLimit('rate', 'Most data per second'),
    ],
    command: ({ name }) => ['mirror', 'create', name],
    verb: 'Create',
    done: ({ name }) => `Mirror ${name} is created.`,
  }));

/** @param {Mirror} mirror */
function mirrorButtons({ name, role, peer, state, every_ms, bytes_per_second, keep }) {
  const isPrimary = role === 'primary';
  // The state of a failing mirror does not say whether it is paused.
  const pauses = { paused: ['Resume'], failing: ['Pause', 'Resume'] }[state] ?? ['Pause'];
  return [
    isPrimary &&
      button('sync_mirror', ['Sync', name], () => ({
        title: `Send a point of ${name} now?`,
        given: { name },
        command: () => ['mirror', 'sync', name],
        done: `Mirror ${name} sends a point.`,
      })),
    role === 'standby' &&
      button('promote_mirror', ['Promote', name], () => ({
        title: `Make this cluster the primary of ${name}?`,
        text: `Stop its clients at ${peer} first. That site sends its last writes, and becomes the standby.`,
        given: { name },
        command: () => ['mirror', 'promote', name],
        isDangerous: true,
        plan: ({ peer_problem }) => peer_problem && note(peer_problem),
        done: `The failover of ${name} has begun.`,
      })),
    pauses.map((pause) =>
      button('change_mirror', [pause, name], () => ({
        title: `${pause} mirror ${name}?`,
        text: 'It is paused while either site pauses it.',
        given: { name, is_paused: pause === 'Pause' },
        command: () => ['mirror', pause.toLowerCase(), name],
        done: `This site has ${pause.toLowerCase()}d mirror ${name}.`,
      })),
    ),
    button('change_mirror', ['Change', name], () => ({
      title: `Change mirror ${name}`,
      fields: isPrimary
        ? [{ ...EVERY, present: interval(every_ms) }, sizeLimit('rate', 'Most data per second', bytes_per_second)]
        : [{ ...KEEP, present: `${keep}` }],
      text: isPrimary ? '' : 'A lower number deletes the oldest points.',
      given: { name },
      command: () => ['mirror', 'set', name],
      done: `Mirror ${name} is changed.`,
    })),
    isPrimary &&
      deleteButton('delete_mirror', {
        noun: 'mirror',
        name,
        command: 'mirror',
        text: `Its points at this site are deleted, and its volumes stay. Peer ${peer} keeps its side until you run "xsan-cli mirror delete ${name} --force" there.`,
      }),
  ];
}

const pairButtons = () => [
  button('create_peer_token', 'Invite peer', () => ({
    title: 'Invite another cluster',
    fields: [{ ...newName(), label: 'Its name here' }],
    command: ({ name }) => ['peer', 'token', name],
    verb: 'Create token',
    done: 'The token is created',
    /** @param {{ token: string, expires_unix_ms: number }} answer */
    result: ({ token, expires_unix_ms }) =>
      copyable(`Enter it under "Add peer" there, before ${time(expires_unix_ms)}`, token),
  })),
  button('add_peer', 'Add peer', () => ({
    title: 'Add a peer',
    text: '"Invite peer" on the page of the other cluster makes the token.',
    fields: [
      { ...newName(), label: 'Its name here' },
      { name: 'token', label: 'Token', type: 'password', isRequired: true },
    ],
    command: ({ name }) => ['peer', 'add', name, 'TOKEN'],
    done: ({ name }) => `Peer ${name} is added.`,
  })),
];

/** @returns {View} */
export const mirrors = () => ({
  sources: { mirrors: {}, peers: {} },
  render: ({ mirrors, peers }) =>
    mirrors && [
      title('Mirrors', peers?.[0] && createMirror(peers)),
      section(
        table(
          'Mirrors',
          mirrors.mirrors,
          [
            ['Name', (row) => row.name],
            [
              'State',
              (row) => [periodicState(row), row.percent != null && meter(row.percent / 100, 'Sent', '')],
              'long',
            ],
            ['This site', (row) => row.role],
            ['Peer', (row) => row.peer],
            ['Members', (row) => list(row.members.map(({ name }) => name)), 'long'],
            ['Newest point', (row) => (row.newest ? `${duration(row.age_ms)} old` : 'none')],
            ['Actions', mirrorButtons, 'actions'],
          ],
          'There are no mirrors.',
        ),
      ),
      section(
        heading('Peers', pairButtons()),
        peers
          ? table(
              'Peers',
              peers,
              [
                ['Name', (row) => row.name],
                ['Addresses', (row) => list(row.addresses, 3), 'long'],
                ['Answer', (row) => row.problem ?? latency(row.answer_us), 'long'],
                [
                  'Actions',
                  ({ name }) =>
                    deleteButton('delete_peer', {
                      noun: 'peer',
                      name,
                      command: 'peer',
                      text: 'It must have no mirrors.',
                    }),
                  'actions',
                ],
              ],
              'There are no peers. A mirror needs another cluster as its peer.',
            )
          : note('Asking the peers…'),
      ),
    ],
});
