// The schedules of backups, the things that the repository of one has saved, and the points of each, with their restore.

import { button } from '../actions/dialog.js';
import { checkbox, policyChoice } from '../actions/fields.js';
import { createSchedule, scheduleButtons } from '../actions/schedules.js';
import { get, may, outdate } from '../api.js';
import { bytes, count, duration, interval, list, rate, time } from '../format.js';
import { pages, search, selected, table } from '../lists.js';
import { badge, facts, h, heading, link, note, periodicState, section, title } from '../widgets.js';

const SAVED_POLICY = 'the saved one';
const VIEWS = { volume: 'Volumes', 'file system': 'File systems', bucket: 'Buckets', guest: 'Guests' };
/** @type {Record<SourceKind, string>} */
const EFFECTS = {
  volume: 'This makes a new volume. To replace the present one, rename or delete that first.',
  'file system': 'This makes a new file system, and changes no other.',
  bucket: 'This makes a new bucket, and changes no other.',
  guest:
    'This makes its volumes, and defines it on the host. It is neither started nor protected. With another name it is a copy, with a new UUID and new MAC addresses, and the original addresses inside. A repository in a directory must be on that host.',
};

/** @param {Backup} schedule */
function sources({ volumes, guests, pools, prefixes, all }) {
  const starts = [...pools.map((pool) => `${pool}/`), ...prefixes, ...(all ? [''] : [])];
  return [...volumes, ...starts.map((start) => `${start}*`), ...guests.map((guest) => `guest:${guest}`)];
}

/** @param {Backup} schedule */
const lastBackup = ({ point, age_ms }) => (point ? `${duration(age_ms)} ago` : 'none');

/** @returns {View} */
export const backups = () => ({
  head: title('Backups', createSchedule()),
  sources: { mirrors: {} },
  render: ({ mirrors }) =>
    mirrors &&
    section(
      table(
        'Schedules',
        mirrors.backups,
        [
          ['Schedule', (row) => link('schedule', row.name)],
          ['State', periodicState, 'long'],
          ['Saves', (row) => list(sources(row)), 'long'],
          ['Repository', (row) => row.repository, 'long'],
          ['Every', (row) => interval(row.every_ms)],
          ['Last backup', lastBackup],
          ['Actions', scheduleButtons, 'actions'],
        ],
        'There are no schedules of backups.',
      ),
      mirrors.backups.length > 0 && may('restore_point') && note('To restore something, open its schedule.'),
    ),
});

/**
 * A view with the content of a schedule's repository. That is read again after each backup.
 * @type {(name: string, source: string | null, render: (schedule: Schedule, saved?: Saved) => Content) => View}
 */
function withRepository(name, source, render) {
  /** @type {string | null | undefined} */
  let lastPoint;
  return {
    sources: { schedule: { name }, ...(may('restore_point') && { points: { schedule: name, source } }) },
    costly: ['points'],
    render({ schedule, points }) {
      if (!schedule) return schedule === null && note(`There is no schedule ${name}.`);
      if (lastPoint !== undefined && lastPoint !== schedule.point) outdate();
      lastPoint = schedule.point;
      return render(schedule, points);
    },
  };
}

/** @type {(saved: Saved | undefined, show: (saved: Saved) => Content) => Content} */
function ifRead(saved, show) {
  if (!may('restore_point')) return note('Only the operators of a secure cluster see points here.');
  if (!saved) return note('Waiting for the repository, for up to two minutes.');
  return [saved.problems.map((text) => h('p', { class: 'outcome warning' }, text)), show(saved)];
}

/** @param {Schedule} schedule */
const kept = ({ keep, keep_daily, keep_weekly, keep_monthly }) =>
  list([
    keep ? `the newest ${count(keep, 'point')}` : keep_daily + keep_weekly + keep_monthly > 0 && 'the newest point',
    keep_daily > 0 && count(keep_daily, 'day'),
    keep_weekly > 0 && count(keep_weekly, 'week'),
    keep_monthly > 0 && count(keep_monthly, 'month'),
  ]) ?? 'all points';

/** @param {Schedule} one */
const settings = (one) =>
  facts([
    ['State', periodicState(one)],
    ['Last backup', lastBackup(one)],
    ['Saves', list(sources(one), 50)],
    one.unsaved.length > 0 && ['Does not save', `${list(one.unsaved)}; a member had that name before`],
    ['Repository', [one.repository, one.endpoint && ` at ${one.endpoint}`, one.is_encrypted && ', encrypted']],
    ['Node', one.node ?? 'any'],
    ['Every', `${interval(one.every_ms)}, from ${new Date(one.at_ms).toISOString().slice(11, 16)} UTC`],
    ['Keeps', kept(one)],
  ]);

/**
 * @param {string} name
 * @returns {View}
 */
export function schedule(name) {
  const query = { search: '', offset: 0 };
  /** @param {Saved} saved */
  const content = (saved) => {
    const found = selected(saved.sources, query, (row) => row.name);
    return [
      table(
        'Saved',
        found.rows,
        [
          ['Name', (row) => link('points', `${name}/${row.name}`, row.name), 'long'],
          ['Kind', (row) => row.kind],
          ['Points', (row) => rate(row.point_count), 'number'],
        ],
        query.search ? 'No name has this text.' : 'The repository has no points yet.',
      ),
      pages(found, query),
    ];
  };
  return withRepository(name, null, (one, saved) => [
    title(name, scheduleButtons(one)),
    section(settings(one)),
    section(heading('In its repository', saved && search(query)), ifRead(saved, content)),
  ]);
}

/**
 * The saved name, unless the cluster has a thing with it.
 * @type {(kind: SourceKind, source: string) => Promise<string>}
 */
async function freeName(kind, source) {
  const name = kind === 'volume' ? source : kind === 'guest' ? source.slice('guest:'.length) : source.slice(0, -1);
  const path = kind === 'volume' ? 'volumes' : kind === 'bucket' ? 'buckets' : 'file_systems';
  const found =
    kind === 'guest'
      ? get('guest', { name }).then((rows) => rows.length > 0)
      : get(path, { name }).then(({ rows }) => rows.some(({ state }) => state !== 'incomplete'));
  // The programs of a guest know a file by its ending.
  return (await found.catch(() => false)) ? name.replace(/(\.(qcow2|img|raw|iso))?$/, '-restored$&') : name;
}

/** @param {Restore} found */
const findings = ({ notes, continues, definition }) => [
  continues && note('It takes the place of a restore that has not ended.'),
  notes.map((text) => h('p', { class: 'outcome warning' }, text)),
  definition &&
    h(
      'details',
      {},
      h('summary', {}, 'The saved definition'),
      note('It can name any file of its host. Read it if others can write to the repository.'),
      h('pre', {}, definition),
    ),
];

/** @type {(schedule: Schedule, source: string, point: Point, node: string) => Content} */
const restore = ({ name: schedule, repository, endpoint }, source, { point, kind, ...saved }, node) =>
  button('restore_point', ['Restore', point], async () => {
    const { options = [], ...policy } = await policyChoice(SAVED_POLICY);
    const hosts = (await get('status')).nodes.filter(({ state }) => state === 'up').map(({ name }) => name);
    const name = await freeName(kind, source);
    return {
      title: `Restore ${source} from ${time(saved.created_unix_ms)}`,
      text: EFFECTS[kind],
      fields: [
        { name: 'new_name', label: 'Name', flag: '--name', value: name, isRequired: true },
        ...(kind === 'guest' ? [{ name: 'on', label: 'Host', options: [...new Set([node, ...hosts])] }] : []),
        { ...policy, present: SAVED_POLICY, options: [...new Set([SAVED_POLICY, ...options])] },
        ...(kind === 'bucket'
          ? [checkbox('with_rules', 'With its access, locks and expiry rules', '--with-rules')]
          : []),
      ],
      given: { schedule, source, point },
      command: () => [
        ...['backup', 'restore'],
        ...(kind === 'guest' ? ['--guest', `${source.slice('guest:'.length)}@${point}`] : [`${source}@${point}`]),
        ...['--repository', repository, ...(endpoint ? ['--endpoint', endpoint] : [])],
        ...(saved.is_encrypted ? ['--key-file', 'FILE'] : []),
      ],
      plan: findings,
      /** @param {Restore} answer */
      done: ({ name, is_running }) =>
        is_running ? `The restore of ${name} goes on` : `The ${kind} ${name} is restored`,
      /** @param {Restore} answer */
      result: (answer) => [
        findings(answer),
        answer.is_running
          ? note(
              `Node ${answer.node} makes it, also after you close this page. Tasks shows the progress of volumes, and Events the result.`,
            )
          : note(`${VIEWS[kind]} shows it now.`),
      ],
    };
  });

/** @param {Point} point */
function pointState({ is_restorable, lacks, not_frozen }) {
  if (!is_restorable)
    return [
      badge('damaged'),
      note(
        'A file is missing, or its last read has failed. A restore tries again, and so does xsan-cli backup verify.',
      ),
    ];
  return [
    lacks.length ? badge('incomplete') : badge('ok'),
    lacks.length > 0 && note(`It lacks ${list(lacks)}.`),
    not_frozen && note(`As after a power failure: ${not_frozen}`),
  ];
}

/**
 * @param {string} path The name of a schedule, `/`, and a name in its repository.
 * @returns {View}
 */
export function points(path) {
  const [name] = path.split('/');
  const [source, query] = [path.slice(name.length + 1), { search: '', offset: 0 }];
  /** @type {(schedule: Schedule, saved: Saved) => Content} */
  const content = (schedule, saved) => {
    const found = selected(saved.points, query, (row) => row.point);
    return [
      table(
        'Points',
        found.rows,
        [
          ['Time', (row) => time(row.created_unix_ms)],
          ['Point', (row) => row.point],
          ['State', pointState, 'long'],
          ['Made by', (row) => row.schedule || 'a command'],
          ['Size', (row) => (row.kind === 'guest' ? null : bytes(row.size_bytes)), 'number'],
          ['Stored', (row) => bytes(row.stored_bytes), 'number'],
          ['Actions', (row) => restore(schedule, source, row, saved.node), 'actions'],
        ],
        'The repository has no point of it.',
      ),
      pages(found, query),
    ];
  };
  return withRepository(name, source, (one, saved) => [
    title([link('schedule', name), ' / ', source]),
    section(
      heading(`Points in ${one.repository}`),
      ifRead(saved, (read) => content(one, read)),
    ),
  ]);
}
