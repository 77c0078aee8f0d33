// Users, the quotas of tenants, and keys for S3.

import { button, deleteButton } from '../actions/dialog.js';
import { checkbox, countLimit, nameList, newName, sizeLimit, wholeNumber } from '../actions/fields.js';
import { get, session } from '../api.js';
import { bytes, list, rate, shell, time } from '../format.js';
import { table } from '../lists.js';
import { badge, copyable, facts, h, heading, meter, note, section, title } from '../widgets.js';

/** @param {Record<string, string>} answer */
const saveCredentials = ({ created, credentials }) => [
  h('p', {}, 'Save the credentials now, and keep them secret. The cluster has no copy of them.'),
  h(
    'a',
    { href: `data:application/octet-stream,${encodeURIComponent(credentials)}`, download: `${created}.xsan` },
    `Save ${created}.xsan`,
  ),
  copyable(
    'With that file, the user gets a link to this page',
    shell(['xsan-cli', '--credentials', `${created}.xsan`, 'page']),
  ),
];

const createUser = () =>
  button('create_user', 'Create user', () => ({
    title: 'Create a user',
    text: 'A tenant uses the names that begin with its prefix. A viewer sees the state, and no data. An operator may do everything.',
    fields: [
      newName(),
      { name: 'role', label: 'Role', flag: '--role', options: ['tenant', 'viewer', 'operator'] },
      { name: 'prefix', label: 'Prefix', hint: 'of a tenant, such as web-', flag: '--prefix' },
      checkbox('hand_over', 'Give it the existing names with this prefix', '--hand-over'),
      { name: 'uid', label: 'Owner of its files, as a user id', flag: '--uid', parse: wholeNumber, isRare: true },
    ],
    command: ({ name }) => ['user', 'create', name, '--out', `${name}.xsan`],
    verb: 'Create',
    done: 'The user is created',
    result: saveCredentials,
  }));

/** @type {(user: User, keys: AccessKey[]) => Content} */
function deleteUser({ name }, keys) {
  const own = list(keys.map((key) => key.user === name && key.name));
  const text = `Its connections and tickets end, and its data stays.${own ? ` Its keys are deleted too: ${own}.` : ''}`;
  return deleteButton('delete_user', { noun: 'user', name, command: 'user', text });
}

/** @type {(users: User[], keys: AccessKey[]) => HTMLElement} */
const userSection = (users, keys) =>
  section(
    heading('Users', createUser()),
    table(
      'Users',
      users,
      [
        ['Name', (row) => row.name, 'long'],
        ['Role', (row) => row.role],
        [
          'Prefix',
          ({ prefix }) => {
            const covered = list(
              users.map(
                (other) => prefix && other.prefix !== prefix && other.prefix?.startsWith(prefix) && other.prefix,
              ),
            );
            return prefix && [prefix, ' ', covered && badge(`also covers ${covered}`, 'warning')];
          },
          'long',
        ],
        ['Created', (row) => time(row.created_unix_ms)],
        ['Actions', (row) => deleteUser(row, keys), 'actions'],
      ],
      'There are no users.',
    ),
  );

/** @type {(used: Maybe, most: Maybe, format: (value: Maybe) => string) => Content} */
const usage = (used, most, format) => [
  format(used),
  most != null && [` of ${format(most)}`, used != null && meter(used / most, 'Share of the quota')],
];

/** @type {Column<Quota>[]} */
const USE = [
  ['Used', (row) => usage(row.used_bytes, row.used_bytes_max, bytes)],
  ['Provisioned', (row) => usage(row.provisioned_bytes, row.provisioned_bytes_max, bytes)],
  ['Names', (row) => usage(row.names, row.names_max, rate)],
];

/** @param {Quota} quota */
const rates = ({ iops_max, rate_max }) =>
  list([iops_max != null && `${rate(iops_max)} operations/s`, rate_max != null && `${bytes(rate_max)}/s`]);

/** @param {Quota} quota */
function quotaState({ is_full, used_bytes, names, names_max, provisioned_bytes, provisioned_bytes_max }) {
  if (is_full) return badge('full');
  if (names >= (names_max ?? Infinity) || provisioned_bytes >= (provisioned_bytes_max ?? Infinity))
    return badge('at a limit', 'warning');
  return badge(used_bytes == null ? 'unknown' : 'ok');
}

/** @type {(quota: Quota) => [string, Content]} */
export const quotaFact = (quota) => [
  `Quota ${quota.prefix}`,
  quota.is_full
    ? h('span', { class: 'outcome error' }, `Its ${bytes(quota.used_bytes_max)} are used up, so writes fail.`)
    : (list([
        quota.used_bytes_max != null && `${bytes(quota.used_bytes)} of ${bytes(quota.used_bytes_max)} used`,
        rates(quota),
      ]) ?? 'no limit for writes'),
];

/** @param {Quota} quota */
function quotaPlan(quota) {
  const warnings = [
    quota.is_full && 'The tenant has used this quota up already, so all its writes will fail.',
    quota.used_bytes == null &&
      quota.used_bytes_max != null &&
      'Its use is not counted yet. Beyond the quota, all its writes fail.',
    quota.overlaps.length > 0 && `This prefix overlaps with ${list(quota.overlaps)}.`,
  ];
  return [
    facts(USE.map(([label, cell]) => [label, cell(quota)])),
    warnings.map((text) => text && h('p', { class: 'outcome warning' }, text)),
  ];
}

/**
 * The fields of a new quota all read "off". For an existing one, that would hide the limits that stay.
 * @type {(quotas: Quota[]) => Field}
 */
const newPrefix = (quotas) => ({
  name: 'prefix',
  label: 'Prefix',
  hint: 'web-',
  isRequired: true,
  parse(text) {
    if (quotas.some(({ prefix }) => prefix === text))
      throw new Error('has a quota already; choose "Change" in its row');
    return text;
  },
});

/** @param {Quota} [quota] */
const setQuota = (quota) =>
  button('set_quota', quota ? ['Change', quota.prefix] : 'Set quota', async () => ({
    title: quota ? `Change the quota of ${quota.prefix}` : 'Set a quota',
    text: 'It covers the volumes, snapshots, buckets and file systems whose names begin with the prefix.',
    fields: [
      ...(quota ? [] : [newPrefix(await get('quotas'))]),
      sizeLimit('used', 'Used space', quota?.used_bytes_max),
      sizeLimit('provisioned', 'Sizes of the volumes', quota?.provisioned_bytes_max),
      countLimit('names', 'Number of names', quota?.names_max),
      countLimit('iops_max', 'Operations per second', quota?.iops_max),
      sizeLimit('rate_max', 'Data per second', quota?.rate_max),
    ],
    given: { prefix: quota?.prefix },
    command: ({ prefix }) => ['quota', 'set', quota?.prefix ?? prefix],
    plan: quotaPlan,
    done: 'The quota is set.',
  }));

/** @param {Quota[]} quotas */
export const quotaSection = (quotas) =>
  section(
    heading('Quotas', setQuota()),
    table(
      'Quotas',
      quotas,
      [
        [
          'Prefix',
          (row) => [row.prefix, row.overlaps.length > 0 && note(`overlaps with ${list(row.overlaps)}`)],
          'long',
        ],
        ['State', quotaState],
        ...USE,
        ['Limits', rates, 'long'],
        [
          'Actions',
          (row) => [
            setQuota(row),
            deleteButton('delete_quota', {
              noun: 'quota',
              name: row.prefix,
              field: 'prefix',
              command: 'quota',
              text: 'Its limits end, and the data stays.',
            }),
          ],
          'actions',
        ],
      ],
      'There are no quotas.',
    ),
  );

const createKey = () =>
  button('create_key', 'Create key', () => ({
    title: 'Create a key for S3',
    fields: [
      newName(),
      nameList('buckets', 'Buckets', '--buckets', `${session.prefix}*`),
      ...(session.prefix ? [] : [checkbox('with_tenants', 'Also the buckets of all tenants', '--with-tenants')]),
      checkbox('read_only', 'Read-only', '--read-only'),
    ],
    command: ({ name }) => ['key', 'create', name],
    verb: 'Create',
    done: 'The key is created',
    result: ({ access_key, secret_key, endpoint }) => [
      copyable('Access key', access_key),
      copyable('Secret key. It is shown only now.', secret_key),
      endpoint && copyable('Endpoint', endpoint),
    ],
  }));

/** @param {AccessKey} key */
const keyRights = ({ buckets, with_tenants, read_only, access_policy }) => [
  list(buckets),
  ' ',
  with_tenants && !session.prefix && badge('with tenants', 'warning'),
  read_only && badge('read-only', 'info'),
  !!access_policy && badge('access policy', 'info'),
];

/** @param {AccessKey[]} keys */
const keySection = (keys) =>
  section(
    heading('Keys for S3', createKey()),
    table(
      'Keys',
      keys,
      [
        ['Name', (row) => row.name, 'long'],
        ['Access key', (row) => h('code', {}, row.access_key), 'long'],
        ['Buckets', keyRights, 'long'],
        ['Ends with user', (row) => row.user],
        [
          'Actions',
          ({ name }) =>
            deleteButton('delete_key', {
              noun: 'key',
              name,
              command: 'key',
              text: 'Its clients and its share links stop working.',
            }),
          'actions',
        ],
      ],
      'There are no keys.',
    ),
  );

/** @returns {View} */
export const access = () => ({
  head: title('Access'),
  sources: { keys: {}, quotas: {}, ...(session.who && { users: {} }) },
  render: ({ users, keys, quotas }) =>
    keys &&
    (users || !session.who) && [users && userSection(users, keys), keySection(keys), quotas && quotaSection(quotas)],
});
