// The list of buckets, and the view of one. `objects.js` shows its content.

import { button, deleteButton } from '../actions/dialog.js';
import { checkbox, newName, policyChoice, sizeLimit } from '../actions/fields.js';
import { may } from '../api.js';
import { bytes, rate } from '../format.js';
import { pages, search, table } from '../lists.js';
import { badge, link, note, section, tiles, title } from '../widgets.js';
import { browser } from './objects.js';
import { changePolicy } from './policies.js';

/** @type {Column<Bucket>[]} */
const FIGURES = [
  ['Objects', (row) => rate(row.object_count), 'number'],
  ['Size', (row) => bytes(row.size_bytes), 'number'],
  ['Earlier versions', (row) => (row.versioning === 'off' ? 'off' : bytes(row.earlier_bytes)), 'number'],
  ['Own quota', (row) => (row.quota_bytes || row.size_bytes == null ? bytes(row.quota_bytes) : 'none'), 'number'],
  ['Replicas', (row) => row.replica_count, 'number'],
  ['Policy', (row) => [row.policy, row.moving_to && `; moves to ${row.moving_to}`]],
  ['Object store', (row) => `${row.store} at ${row.node ?? 'no node'}`, 'long'],
];

/** @param {Bucket} bucket */
const marks = ({ state, is_public }) => [badge(state), is_public && [' ', badge('public', 'warning')]];

/** The default store may have got another policy. A request that names the policy `default` is refused then. */
async function storePolicy() {
  const present = 'that of the default store';
  const { options = [], ...field } = await policyChoice(present);
  return { ...field, present, options: [...new Set([present, ...options])] };
}

const create = () =>
  button('create_bucket', 'Create bucket', async () => ({
    title: 'Create a bucket',
    fields: [newName(), await storePolicy()],
    command: ({ name }) => ['bucket', 'create', name],
    verb: 'Create',
    done: ({ name }) => `Bucket ${name} is created.`,
  }));

/** @returns {View} */
export function buckets() {
  const query = { search: '', offset: 0 };
  return {
    head: title('Buckets', search(query), create()),
    sources: { buckets: query },
    render: ({ buckets }) =>
      buckets &&
      section(
        table(
          'Buckets',
          buckets.rows,
          [['Name', (row) => link('bucket', row.name), 'long'], ['State', marks], ...FIGURES],
          query.search ? 'No bucket has this text in its name.' : 'There are no buckets.',
        ),
        pages(buckets, query),
      ),
  };
}

/** @param {Bucket} bucket */
function buttons(bucket) {
  const { name, is_public, quota_bytes } = bucket;
  const publicity = checkbox('is_public', 'Anyone may read its objects', (text) => [
    text === 'true' ? '--public-read' : '--private',
  ]);
  return [
    button('change_bucket', 'Settings', () => ({
      title: `Settings of ${name}`,
      fields: [sizeLimit('quota', 'Quota', quota_bytes), { ...publicity, present: `${Boolean(is_public)}` }],
      given: { name },
      command: () => ['bucket', 'set', name],
      verb: 'Save',
      done: `Bucket ${name} is changed.`,
    })),
    changePolicy('bucket', bucket),
    deleteButton('delete_bucket', {
      noun: 'bucket',
      name,
      command: 'bucket',
      text: 'It must be empty. Its unfinished uploads are dropped.',
      next: '#buckets',
    }),
  ];
}

/**
 * @param {string} path The name of the bucket. A `/` and the start of keys may follow.
 * @returns {View}
 */
export function bucket(path, hasVersions = false) {
  const [name] = path.split('/');
  const objects = may('download_object') ? browser(name, path.slice(name.length + 1), hasVersions) : null;
  return {
    sources: { buckets: { name }, ...objects?.sources },
    render(answers) {
      const one = answers.buckets?.rows[0];
      if (!one) return answers.buckets && note(`There is no bucket ${name}.`);
      return [
        title([name, ' ', marks(one)], buttons(one)),
        section(tiles(FIGURES.map(([label, cell]) => [label, cell(one)]))),
        section(
          objects?.render(answers) ?? note('Only the operators and tenants of a secure cluster see objects here.'),
        ),
      ];
    },
  };
}

/** @param {string} path */
export const versions = (path) => bucket(path, true);
