// The browser for the objects of a bucket: folders, versions, upload, download and share links.
// Invariant: the data of an object never enters the page. The browser saves it from an address of its own.

import { button, dialog, openDialog, plainButton } from '../actions/dialog.js';
import { milliseconds } from '../actions/fields.js';
import { get, post, refresh, refusal, upload } from '../api.js';
import { bytes, count, list, shell, time } from '../format.js';
import { pageButton, table } from '../lists.js';
import { announce, badge, bar, copyable, failure, h, hashOf, heading, link, meter, note, show } from '../widgets.js';

/** @typedef {{ bucket: string, key: string }} Place */

const NAME_REUSED = 398;

/** @param {Place} place */
const exists = async ({ bucket, key }) => (await get('objects', { bucket, prefix: key })).objects[0]?.key === key;

/** @param {Place & { version?: string }} wanted */
const download = (wanted) =>
  plainButton('download_object', ['Download', wanted.key], async () => {
    const { url } = await post({ action: 'download_object', ...wanted });
    h('a', { href: url, download: true }).click();
  });

/** @type {(pattern: string, name: string) => boolean} */
const matches = (pattern, name) =>
  new RegExp(`^${pattern.replace(/[^\w*]/g, '\\$&').replace(/\*+/g, '.*')}$`).test(name);

/** @param {string} text */
function seconds(text) {
  try {
    return `${milliseconds(text) / 1000}`;
  } catch {
    return 'SECONDS';
  }
}

/** @param {Place} place */
const share = ({ bucket, key }) =>
  button('share_object', ['Share', key], async () => {
    const keys = (await get('keys')).filter((one) => one.buckets.some((pattern) => matches(pattern, bucket)));
    if (!keys.length)
      throw {
        message: `A key for S3 signs the link, and you have none for ${bucket}.`,
        remedy: 'create one under Access',
      };
    return {
      title: `Share ${key}`,
      text: 'Anyone with the link can read this object, until the link expires or its key is deleted. The command reads the endpoint and the key from the AWS_ variables.',
      fields: [
        { name: 'expires_ms', label: 'Valid for', value: '1d', isRequired: true, parse: milliseconds },
        { name: 'signer', label: 'Signed with key', options: keys.map(({ name }) => name) },
      ],
      given: { bucket, key },
      program: 'aws',
      command: ({ expires_ms }) => ['s3', 'presign', `s3://${bucket}/${key}`, '--expires-in', seconds(expires_ms)],
      verb: 'Create link',
      done: 'The link is created',
      /** @param {{ url: string, expires_unix_ms: number }} answer */
      result: ({ url, expires_unix_ms }) => copyable(`It works until ${time(expires_unix_ms)}`, url),
    };
  });

/** @type {(bucket: string, object: StoredObject, keepsVersions: boolean) => Content} */
const remove = (bucket, { key, modified_unix_ms }, keepsVersions) =>
  button('delete_object', ['Delete', key], () => ({
    title: `Delete ${key}?`,
    text: keepsVersions ? 'Its data stays as an earlier version.' : 'Its data is lost for good.',
    given: { bucket, key, modified_unix_ms },
    command: () => ['object', 'delete', `${bucket}/${key}`],
    verb: 'Delete object',
    isDangerous: true,
    done: `Object ${key} is deleted.`,
  }));

/**
 * Sends the files in turn. Closing the dialog stops that. `replaced` has the keys that may exist, and gets the stored ones.
 * @type {(bucket: string, files: { key: string, file: File }[], replaced: string[], progress: HTMLElement) => Promise<void>}
 */
async function send(bucket, files, replaced, progress) {
  const stop = new AbortController();
  const { signal } = stop;
  dialog.addEventListener('close', () => stop.abort(), { signal });
  addEventListener('beforeunload', (event) => event.preventDefault(), { signal });
  let stored = 0;
  try {
    for (const { key, file } of files) {
      /** @param {number} sent */
      const onProgress = (sent) =>
        show(progress, note(`${key}: ${bytes(sent)} of ${bytes(file.size)}`), meter(sent / file.size, 'Sent', ''));
      if (!replaced.includes(key) && (await exists({ bucket, key }))) {
        replaced.push(key);
        throw {
          number: NAME_REUSED,
          message: `object ${key} was stored after the dry run`,
          remedy: 'choose "Upload" again to replace it',
        };
      }
      await upload({ bucket, key }, file, onProgress, signal);
      replaced.push(key);
      stored += 1;
    }
    dialog.close();
  } catch (error) {
    show(progress, failure(refusal(error)), note(`Not uploaded: ${list(files.slice(stored).map(({ key }) => key))}`));
  }
  stop.abort();
  announce(`Uploaded ${stored} of ${count(files.length, 'file')}.`);
  refresh();
}

/**
 * Describes the quotas of a bucket and of its tenant that have less room than `size`, and a full cluster.
 * @type {(name: string, size: number) => Promise<string[]>}
 */
async function shortages(name, size) {
  const answers = await Promise.all([get('quotas'), get('buckets', { name }), get('status')]).catch(() => null);
  if (!answers) return ['Its quotas cannot be checked now.'];
  const [quotas, { rows }, { findings }] = answers;
  if (findings.some(({ code }) => code === 'STORE_FULL')) return ['A store is full, so the upload may be refused.'];
  const limits = [
    ...quotas
      .filter(({ prefix }) => name.startsWith(prefix))
      .map((one) => ({ of: one.prefix, max: one.used_bytes_max, used: one.used_bytes ?? 0 })),
    ...rows.map((one) => ({
      of: `bucket ${name}`,
      max: one.quota_bytes,
      used: (one.size_bytes ?? 0) + (one.earlier_bytes ?? 0),
    })),
  ];
  return limits.flatMap(({ of, max, used }) =>
    max && used + size > max
      ? [`The quota of ${of} has only ${bytes(Math.max(0, max - used))} left, so the upload may be refused.`]
      : [],
  );
}

/** @type {(bucket: string, start: string) => void} */
function askForFiles(bucket, start) {
  const [picker, folder] = [
    h('input', { type: 'file', multiple: true, required: true }),
    h('input', { value: start, spellcheck: 'false' }),
  ];
  const [command, trial] = [
    h('div'),
    h('div', { class: 'trial', role: 'status' }, note('A dry run follows when you have chosen files.')),
  ];
  const submit = h('button', { class: 'main', disabled: true }, 'Upload');
  const form = openDialog(
    `Upload to ${bucket}`,
    [h('label', {}, 'Files', picker), h('label', {}, 'Into folder', folder), command, trial],
    submit,
  );
  const chosen = () =>
    [...(picker.files ?? [])].map((file) => ({ file, key: folder.value.replace(/[^/]$/, '$&/') + file.name }));
  let round = 0;
  /**
   * The objects that the last dry run has named as replaced.
   * @type {string[]}
   */
  let replaced = [];
  form.oninput = async () => {
    const [files, own] = [chosen(), ++round];
    submit.disabled = true;
    if (!files.length) return;
    show(
      command,
      copyable(
        'The same as a command',
        files
          .map(({ key, file }) => shell(['xsan-cli', 'object', 'put', `${bucket}/${key}`, `./${file.name}`]))
          .join('\n'),
      ),
    );
    show(trial, note('Dry run…'));
    replaced = [];
    for (const { key } of files) {
      const found = await exists({ bucket, key }).catch(refusal);
      if (own !== round || !form.isConnected) return;
      if (typeof found !== 'boolean') return show(trial, failure(found));
      if (found) replaced.push(key);
    }
    const size = files.reduce((sum, { file }) => sum + file.size, 0);
    const warnings = await shortages(bucket, size);
    if (own !== round) return;
    show(
      trial,
      h(
        'p',
        { class: `outcome ${replaced.length ? 'warning' : 'good'}` },
        `Dry run: it would store ${bytes(size)}, and replace ${list(replaced) ?? 'no object'}.`,
      ),
      warnings.map((text) => h('p', { class: 'outcome warning' }, text)),
    );
    submit.disabled = false;
  };
  form.onsubmit = async (event) => {
    event.preventDefault();
    for (const control of [picker, folder, submit]) control.disabled = true;
    await send(bucket, chosen(), replaced, trial);
    for (const control of [picker, folder, submit]) control.disabled = false;
  };
}

/**
 * The links to the bucket, and to each folder on the way to `path`.
 * @type {(view: string, path: string) => Content}
 */
const crumbs = (view, path) =>
  path
    .split('/')
    .slice(0, -1)
    .map((part, index, parts) => [link(view, `${parts.slice(0, index + 1).join('/')}/`, part || '(empty)'), ' / ']);

/** @param {string} name It gets quotes if its white space would be invisible. */
const visible = (name) => (/^\s|\s$|\s\s|\p{Cc}/u.test(name) ? JSON.stringify(name).replaceAll(' ', '\u00a0') : name);

/** @type {(bucket: string, folder: string, listed: Answers['objects'], keepsVersions: boolean) => Content} */
function objectTable(bucket, folder, { folders, objects }, keepsVersions) {
  /** @type {{ key: string, object?: StoredObject }[]} */
  const rows = [...folders.map((key) => ({ key })), ...objects.map((object) => ({ key: object.key, object }))];
  return table(
    'Objects',
    rows,
    [
      [
        'Name',
        ({ key, object }) =>
          object
            ? visible(key.slice(folder.length)) || '(this folder)'
            : link('bucket', `${bucket}/${key}`, visible(key.slice(folder.length))),
        'long',
      ],
      ['Size', ({ object }) => object && bytes(object.size_bytes), 'number'],
      ['Modified', ({ object }) => object && time(object.modified_unix_ms)],
      [
        'Actions',
        ({ key, object }) =>
          object != null && [download({ bucket, key }), share({ bucket, key }), remove(bucket, object, keepsVersions)],
        'actions',
      ],
    ],
    'There are no objects here.',
  );
}

/**
 * `after` is the last key of the page before, which has shown its newest version.
 * @type {(query: { bucket: string, after: string }, folder: string, versions: Version[]) => Content}
 */
const versionTable = ({ bucket, after }, folder, versions) =>
  table(
    'Versions',
    versions,
    [
      [
        'Name',
        (row) => [
          visible(row.key.slice(folder.length)),
          ' ',
          (row.key === after || versions.find(({ key }) => key === row.key) !== row) && badge('earlier', 'info'),
        ],
        'long',
      ],
      ['Size', (row) => (row.is_delete_marker ? badge('deleted', 'info') : bytes(row.size_bytes)), 'number'],
      ['Modified', (row) => time(row.modified_unix_ms)],
      ['Version', (row) => row.version, 'long'],
      [
        'Actions',
        ({ key, version, is_delete_marker }) => !is_delete_marker && download({ bucket, key, version }),
        'actions',
      ],
    ],
    'There are no versions here.',
  );

/** @type {(bucket: string, prefix: string, hasVersions: boolean) => View} */
export function browser(bucket, prefix, hasVersions) {
  const [first, folder] = [{ after: '', after_version: null }, prefix.slice(0, prefix.lastIndexOf('/') + 1)];
  const query = { bucket, prefix, ...first };
  const [view, other] = hasVersions ? ['versions', 'bucket'] : ['bucket', 'versions'];
  /** @param {{ target: HTMLInputElement }} event */
  const oninput = ({ target }) => {
    Object.assign(query, first, { prefix: folder + target.value });
    refresh();
  };
  return {
    sources: hasVersions ? { versions: query } : { objects: query },
    render({ buckets, objects, versions }) {
      const [listed, versioning] = [objects ?? versions, buckets?.rows[0]?.versioning];
      return [
        heading(
          crumbs(view, `${bucket}/${folder}`),
          h('input', {
            type: 'search',
            placeholder: 'Name begins with',
            'aria-label': 'Name begins with',
            value: prefix.slice(folder.length),
            oninput,
          }),
          h(
            'button',
            { onclick: () => location.assign(hashOf(other, `${bucket}/${query.prefix}`)) },
            hasVersions ? 'Hide versions' : 'Show versions',
          ),
          h('button', { class: 'main', onclick: () => askForFiles(bucket, folder) }, 'Upload'),
        ),
        !listed && note('The service of this bucket has not answered yet.'),
        objects && objectTable(bucket, folder, objects, versioning === 'enabled'),
        versions && versionTable(query, folder, versions.versions),
        (listed?.next || query.after) &&
          bar(
            h('span'),
            pageButton('First', query, query.after !== '' && first),
            pageButton('Next', query, listed?.next),
          ),
      ];
    },
  };
}
