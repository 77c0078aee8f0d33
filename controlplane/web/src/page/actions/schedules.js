// The dialogs that create, change, run and delete a schedule of backups.

import { get } from '../api.js';
import { interval, list } from '../format.js';
import { button, deleteButton } from './dialog.js';
import { checkbox, flagOf, milliseconds, names, newName, wholeNumber } from './fields.js';

const ANY = 'any';
const COUNTS = {
  keep: 'Newest points to keep',
  keep_daily: 'Also keep one for each of so many days',
  keep_weekly: 'Also keep one for each of so many weeks',
  keep_monthly: 'Also keep one for each of so many months',
};
const CHAIN_MAX_USUAL = 30;

/** @param {string} text */
function timeOfDayMs(text) {
  const [, hour, minute] = text.match(/^([01]?\d|2[0-3]):([0-5]\d)$/) ?? [];
  if (!hour) throw new Error('is not a time such as 02:30');
  return (60 * Number(hour) + Number(minute)) * 6e4;
}

/** @param {string} text */
function positive(text) {
  if (!wholeNumber(text)) throw new Error('is not more than 0; leave the field empty instead');
  return Number(text);
}

/** @type {(old?: Schedule) => Promise<Field[]>} */
async function fields(old) {
  const { nodes } = await get('status');
  /** @type {(name: 'volumes' | 'guests' | 'pools' | 'prefixes', label: string, hint: string) => Field} */
  const several = (name, label, hint) => ({
    name,
    label,
    hint,
    parse: names,
    present: old?.[name].join(', ') ?? '',
    cleared: [],
  });
  /** @type {(name: 'endpoint' | 'region' | 'access_key' | 'ca_bundle', label: string) => Field} */
  const ofS3 = (name, label) => ({ name, label, present: old?.[name] ?? '', cleared: '', isRare: true });
  const counts = Object.entries(COUNTS).map(([name, label]) => ({
    name,
    label,
    hint: name === 'keep' && !(old?.keep_daily || old?.keep_weekly || old?.keep_monthly) ? 'all' : undefined,
    parse: positive,
    present: `${old?.[/** @type {keyof typeof COUNTS} */ (name)] || ''}`,
    cleared: 0,
    isRare: name !== 'keep',
  }));
  return [
    several('volumes', 'Volumes, file systems and buckets', 'vm-1, home:, photos/'),
    several('guests', 'Guests', 'web, db; or all'),
    {
      name: 'repository',
      label: 'Repository',
      hint: '/mnt/backups or s3://backups/lab',
      present: old?.repository,
      isRequired: true,
    },
    checkbox('new_repository', 'Begin a new repository there; an empty place needs that', '--new-repository'),
    {
      name: 'node',
      label: 'Node',
      options: [...new Set([ANY, old?.node ?? ANY, ...nodes.map(({ name }) => name)])],
      present: old?.node ?? ANY,
      parse: (text) => (text === ANY ? '' : text),
    },
    {
      name: 'every_ms',
      label: 'Every',
      present: interval(old?.every_ms ?? 864e5),
      parse: milliseconds,
      isRequired: true,
    },
    {
      name: 'at_ms',
      label: 'At, in UTC',
      present: new Date(old?.at_ms ?? 0).toISOString().slice(11, 16),
      parse: timeOfDayMs,
      cleared: 0,
    },
    ...counts,
    { ...several('pools', 'All files of these pools', 'vms'), isRare: true },
    { ...several('prefixes', 'All names that begin with', 'web-'), isRare: true },
    {
      ...checkbox('all', 'All volumes, file systems and buckets', undefined),
      present: `${old?.all ?? false}`,
      isRare: true,
    },
    ofS3('endpoint', 'Endpoint of S3'),
    ofS3('region', 'Region'),
    ofS3('access_key', 'Access key'),
    { name: 'secret_key', label: 'Secret key', type: 'password', hint: old && 'unchanged', present: '', isRare: true },
    ofS3('ca_bundle', 'File of certificates on the nodes'),
    {
      ...checkbox('allow_unencrypted', 'Without a passphrase, save encrypted data unencrypted', undefined),
      present: `${old?.allow_unencrypted ?? false}`,
      isRare: true,
    },
  ];
}

/**
 * The command names all values of a schedule, also those that stay.
 * @type {(name: string, typed: Record<string, string>) => string[]}
 */
function command(name, typed) {
  /** @type {(flag: string, text: string, usual?: string) => string[]} */
  const option = (flag, text, usual) => (text && text !== usual ? [flag, text] : []);
  return [
    ...['backup', 'schedule', 'create', name, ...names(typed.volumes)],
    ...option('--guests', names(typed.guests).join(',')),
    ...names(typed.pools).flatMap((pool) => ['--pool', pool]),
    ...names(typed.prefixes).flatMap((prefix) => ['--prefix', prefix]),
    ...(typed.all === 'true' ? ['--all'] : []),
    ...['--repository', typed.repository || 'REPOSITORY'],
    ...(typed.allow_unencrypted === 'true' ? ['--allow-unencrypted'] : []),
    ...option('--endpoint', typed.endpoint),
    ...option('--node', typed.node, ANY),
    ...option('--every', typed.every_ms, '1d'),
    ...option('--at', typed.at_ms, '00:00'),
    ...Object.keys(COUNTS).flatMap((field) => option(flagOf(field), typed[field])),
  ];
}

export const createSchedule = () =>
  button('create_backup_schedule', 'Create schedule', async () => ({
    title: 'Create a schedule of backups',
    text: 'The first backup begins at once. Separate names by commas. End that of a file system with ":", and that of a bucket with "/". A repository in a directory needs its node. One in S3 needs "More options", which the command reads from the AWS_ variables.',
    fields: [
      newName(),
      ...(await fields()),
      {
        name: 'passphrase',
        // It is readable, because a typing error would show only at a restore.
        label: 'Passphrase; keep a copy, or no restore works',
        hint: 'no encryption',
        flag: () => ['--key-file', 'FILE'],
      },
    ],
    command: ({ name }, typed) => command(name, typed),
    verb: 'Create',
    done: ({ name }) => `Schedule ${name} is created.`,
  }));

/**
 * The options of the values that the dialog does not show. A limit for lateness that is usual follows the period.
 * @param {Schedule} old
 */
const hiddenOptions = ({ every_ms, late_after_ms, chain_max, is_encrypted }) => [
  ...(late_after_ms === every_ms + Math.floor(every_ms / 2) + 6e5 ? [] : ['--late-after', interval(late_after_ms)]),
  ...(chain_max === CHAIN_MAX_USUAL ? [] : ['--chain-max', `${chain_max}`]),
  ...(is_encrypted ? ['--key-file', 'FILE'] : []),
];

/** @param {string} name */
const change = (name) =>
  button('change_backup_schedule', ['Change', name], async () => {
    const old = await get('schedule', { name });
    if (!old) throw { message: `Schedule ${name} was deleted.` };
    return {
      title: `Change schedule ${name}`,
      text: [
        'A backup begins at once, in place of one that runs. If you keep fewer points, it deletes the others.',
        old.is_encrypted && 'The passphrase stays.',
        old.unsaved.length > 0 &&
          `It does not save ${list(old.unsaved)}, although a member had that name. Add it now, because any change ends that warning.`,
      ]
        .filter(Boolean)
        .join(' '),
      fields: await fields(old),
      given: { name },
      command: (_, typed) => [...command(name, typed), ...hiddenOptions(old), '--replace'],
      verb: 'Save',
      done: `Schedule ${name} is changed.`,
    };
  });

/** @param {Backup} schedule */
export const scheduleButtons = ({ name }) => [
  button('run_backup_schedule', ['Back up now', name], () => ({
    title: `Make the next backup of ${name} now?`,
    given: { name },
    command: () => ['backup', 'schedule', 'run', name],
    done: `The backup of ${name} begins.`,
  })),
  change(name),
  deleteButton('delete_backup_schedule', {
    noun: 'schedule',
    name,
    command: 'backup schedule',
    text: 'Its points stay in their repository. Without a schedule for that, only xsan-cli lists and restores them.',
    next: '#backups',
  }),
];
