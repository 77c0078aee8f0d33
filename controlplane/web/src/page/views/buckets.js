// The list of buckets, and the view of one. `objects.js` shows its content.

import { button, deleteButton, openDialog, plainButton } from '../actions/dialog.js';
import { checkbox, newName, policyChoice, sizeLimit } from '../actions/fields.js';
import { get, may } from '../api.js';
import { bytes, count, list, rate } from '../format.js';
import { pages, search, table } from '../lists.js';
import { badge, copyable, facts, link, note, section, tiles, title } from '../widgets.js';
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
const marks = ({ state, is_public, has_object_lock }) => [
  badge(state),
  is_public && [' ', badge('public', 'warning')],
  has_object_lock && [' ', badge('object lock', 'info')],
];

/** @type {(bucket: Bucket, rules?: BucketRules) => Content} */
function settings({ versioning, is_public, is_private, has_access_policy, has_object_lock }, rules) {
  const [lock, others] = [rules?.lock, rules?.rules.filter((rule) => !/policy|lock/.test(rule))];
  const mode = lock?.is_compliance ? 'compliance' : 'governance';
  const access = is_private ? 'only with a key' : 'objects can be public';
  return facts([
    ['Versioning', versioning],
    ['Access', [is_public ? 'public' : access, has_access_policy && ', by an access policy']],
    has_object_lock && [
      'Object lock',
      lock?.days
        ? `new versions cannot be deleted for ${count(lock.days, 'day')}, for ${mode}`
        : 'versions can be locked',
    ],
    Boolean(others?.length) && ['Also set by S3', list(others ?? [])],
  ]);
}

/** @param {string} name */
const showPolicy = (name) =>
  plainButton('download_object', 'Access policy', async () => {
    const { access_policy } = await get('bucket_rules', { name });
    openDialog(`The access policy of ${name}`, copyable('Change it with aws s3api put-bucket-policy', access_policy));
  });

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
  const { name, is_public, is_private, quota_bytes, versioning, has_access_policy } = bucket;
  const keeping = checkbox('versioning', 'Keep deleted and replaced objects as versions', (text) => [
    '--versioning',
    text === 'true' ? 'on' : 'off',
  ]);
  const removal = checkbox('remove_access_policy', 'Remove its access policy', '--remove-access-policy');
  const unblocking = checkbox('allow_public', 'Let policies and ACLs make objects public', '--allow-public');
  const publicity = checkbox('is_public', 'Anyone may read its objects', (text) => [
    text === 'true' ? '--public-read' : '--private',
  ]);
  return [
    button('change_bucket', 'Settings', () => ({
      title: `Settings of ${name}`,
      text: 'Versions take space until an expiry rule of S3 deletes them. Switching them off keeps the present ones.',
      fields: [
        sizeLimit('quota', 'Quota', quota_bytes),
        { ...keeping, present: `${versioning === 'enabled'}` },
        { ...publicity, present: `${Boolean(is_public)}` },
        ...(is_private ? [unblocking] : []),
        ...(has_access_policy ? [removal] : []),
      ],
      given: { name },
      command: () => ['bucket', 'set', name],
      verb: 'Save',
      done: `Bucket ${name} is changed.`,
    })),
    has_access_policy && showPolicy(name),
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
    sources: { buckets: { name }, ...objects?.sources, ...(objects && { bucket_rules: { name } }) },
    render(answers) {
      const one = answers.buckets?.rows[0];
      if (!one) return answers.buckets && note(`There is no bucket ${name}.`);
      return [
        title([name, ' ', marks(one)], buttons(one)),
        section(tiles(FIGURES.map(([label, cell]) => [label, cell(one)]))),
        one.versioning && section(settings(one, answers.bucket_rules)),
        section(
          objects?.render(answers) ?? note('Only the operators and tenants of a secure cluster see objects here.'),
        ),
      ];
    },
  };
}

/** @param {string} path */
export const versions = (path) => bucket(path, true);
