// The list of file systems, and the view of one with its snapshots and clients.

import { button, deleteButton } from '../actions/dialog.js';
import { newName, policyChoice, snapshotName } from '../actions/fields.js';
import { bytes, rate, time } from '../format.js';
import { pages, search, table } from '../lists.js';
import { badge, heading, link, note, section, tiles, title } from '../widgets.js';
import { changePolicy } from './policies.js';
import { describeLoss, SNAPSHOT_COLUMNS } from './volume.js';

/** @type {Column<Files>[]} */
const FIGURES = [
  ['Used', (row) => bytes(row.used_bytes), 'number'],
  ['Files', (row) => rate(row.file_count), 'number'],
  ['Replicas', (row) => row.replica_count, 'number'],
  ['Policy', (row) => [row.policy, row.moving_to && `; moves to ${row.moving_to}`], 'long'],
  ['Service at', (row) => row.node ?? 'no node'],
];

const create = () =>
  button('create_file_system', 'Create file system', async () => ({
    title: 'Create a file system',
    fields: [newName(), await policyChoice()],
    command: ({ name }) => ['fs', 'create', name],
    verb: 'Create',
    done: ({ name }) => `File system ${name} is created.`,
  }));

/** @returns {View} */
export function files() {
  const query = { search: '', offset: 0 };
  return {
    head: title('File systems', search(query), create()),
    sources: { file_systems: query },
    render: ({ file_systems }) =>
      file_systems &&
      section(
        table(
          'File systems',
          file_systems.rows,
          [['Name', (row) => link('fs', row.name), 'long'], ['State', (row) => badge(row.state)], ...FIGURES],
          query.search ? 'No file system has this text in its name.' : 'There are no file systems.',
        ),
        pages(file_systems, query),
      ),
  };
}

/** @param {string} owner */
const takeSnapshot = (owner) =>
  button('create_file_snapshot', 'Take snapshot', () => ({
    title: `Take a snapshot of ${owner}`,
    fields: [snapshotName(owner)],
    command: ({ name }) => ['fs', 'snapshot', 'create', `${owner}@${name}`],
    done: ({ name }) => `Snapshot ${name} is taken.`,
  }));

/** @param {FileSnapshot} snapshot */
const snapshotButtons = ({ name, created_unix_ms }) => [
  button('roll_back_file_system', ['Roll back', name], () => ({
    title: `Roll back to ${name}?`,
    text: `The file system loses all changes since ${time(created_unix_ms)}. It must not be mounted.`,
    given: { snapshot: name },
    command: () => ['fs', 'snapshot', 'rollback', name],
    isDangerous: true,
    done: 'The file system is rolled back.',
  })),
  deleteButton('delete_file_snapshot', {
    noun: 'snapshot',
    name,
    command: 'fs snapshot',
    text: 'Its content is lost for good. It must not be mounted.',
  }),
];

/** @type {(name: string) => View} */
export const fs = (name) => ({
  sources: { file_systems: { name }, file_snapshots: { name } },
  render({ file_systems, file_snapshots }) {
    const one = file_systems?.rows[0];
    if (!one || !file_snapshots) return null;
    const text = `${describeLoss(file_snapshots)} It must not be mounted.`;
    return [
      title(
        [name, ' ', badge(one.state)],
        changePolicy('fs', one),
        deleteButton('delete_file_system', { noun: 'file system', name, command: 'fs', text, next: '#files' }),
      ),
      section(tiles(FIGURES.map(([label, cell]) => [label, cell(one)]))),
      section(
        heading('Snapshots', takeSnapshot(name)),
        table(
          'Snapshots',
          file_snapshots.toReversed(),
          [...SNAPSHOT_COLUMNS, ['Actions', snapshotButtons, 'actions']],
          'It has no snapshots.',
        ),
      ),
      section(
        heading('Clients'),
        one.clients
          ? table(
              'Clients',
              one.clients,
              [
                ['Node', (row) => row.node],
                ['Mount point', (row) => row.mount_point, 'long'],
                ['Open files', (row) => rate(row.open_files), 'number'],
                ['Locks', (row) => rate(row.locks), 'number'],
              ],
              'It has no clients.',
            )
          : note('They are unknown, because its service does not answer.'),
      ),
    ];
  },
});
