// The browser for the objects of a bucket: folders, versions, details, download, share links, deletion and its reversal.
// Invariant: the data of an object never enters the page. The browser saves it from an address of its own.

import { button, openDialog, plainButton } from '../actions/dialog.js';
import { milliseconds } from '../actions/fields.js';
import { askForFiles } from '../actions/upload.js';
import { get, post, refresh } from '../api.js';
import { bytes, count, list, time } from '../format.js';
import { pageButton, table } from '../lists.js';
import { badge, bar, copyable, facts, h, hashOf, heading, link, note } from '../widgets.js';

/** @typedef {{ bucket: string, key: string }} Place */

/** A browser may drop a download that begins directly after another one. */
const DOWNLOAD_PAUSE_MS = 300;

/** @type {(label: string | [string, string], all: (Place & { version?: string })[]) => Content} */
const download = (label, all) =>
  plainButton('download_object', label, async () => {
    for (const [index, wanted] of all.entries()) {
      if (index > 0) await new Promise((resolve) => setTimeout(resolve, DOWNLOAD_PAUSE_MS));
      const { url } = await post({ action: 'download_object', ...wanted });
      h('a', { href: url, download: true }).click();
    }
  });

/** @param {[string, string][]} pairs */
const lines = (pairs) => pairs.toSorted().map(([name, value]) => h('div', {}, `${name}: ${value}`));

/** @param {Place & { version?: string }} wanted */
const details = (wanted) =>
  plainButton('download_object', ['Details', wanted.key], async () => {
    const { details: more, ...one } = await get('details', wanted);
    const until = more.locked_until_unix_ms;
    openDialog(
      visible(one.key),
      facts([
        ['Size', `${bytes(one.size_bytes)} (${count(one.size_bytes, 'byte')})`],
        ['Modified', time(one.modified_unix_ms)],
        more.writer && ['Written by', more.writer],
        ['Version', one.s3_version],
        ['ETag', [more.etag, more.part_count > 0 && `; uploaded in ${count(more.part_count, 'part')}`]],
        more.checksum && ['Checksum', more.checksum],
        more.headers.length > 0 && ['Headers', lines(more.headers)],
        more.tags.length > 0 && ['Tags', lines(more.tags)],
        more.acl && ['ACL', more.acl],
        until != null && ['Locked', `until ${time(until)}, for ${more.is_compliance ? 'compliance' : 'governance'}`],
        more.has_legal_hold && ['Legal hold', 'on'],
        more.is_sealed && ['Encrypted', 'with a key of its client; read it through S3, with that key'],
      ]),
    );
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

/** @type {Record<string, string | undefined>} */
const FATES = {
  enabled: 'The data stays as an earlier version, which "Show versions" can undelete.',
  suspended:
    'Versioning is suspended. So the data is lost for good, unless it was written while versioning was enabled.',
};

/** @param {StoredObject[]} objects */
const subject = (objects) => (objects.length === 1 ? objects[0].key : count(objects.length, 'object'));
/** @type {(objects: StoredObject[], result: string) => string} */
const resultOf = (objects, result) =>
  objects.length === 1 ? `Object ${objects[0].key} is ${result}.` : `${subject(objects)} are ${result}.`;

/** @type {(label: string | [string, string], bucket: string, objects: StoredObject[], versioning?: string | null) => Content} */
const remove = (label, bucket, objects, versioning) =>
  button('delete_object', label, () => ({
    title: `Delete ${subject(objects)}?`,
    text: FATES[versioning ?? ''] ?? 'The data is lost for good.',
    given: { bucket },
    each: objects.map(({ key, modified_unix_ms }) => ({ key, modified_unix_ms })),
    command: ({ key }) => ['object', 'delete', `${bucket}/${key}`],
    verb: objects.length === 1 ? 'Delete object' : 'Delete objects',
    isDangerous: true,
    done: resultOf(objects, 'deleted'),
  }));

/** @type {(label: string | [string, string], bucket: string, markers: Version[]) => Content} */
const undelete = (label, bucket, markers) =>
  button('undelete_object', label, () => ({
    title: `Undelete ${subject(markers)}?`,
    text: 'The newest version in the list becomes the current one again. The command removes one delete marker, and reads the endpoint and the key from the AWS_ variables.',
    given: { bucket },
    each: markers.map(({ key }) => ({ key })),
    program: 'aws',
    command: ({ key }) => [
      ...['s3api', 'delete-object', '--bucket', bucket, '--key', key],
      ...['--version-id', `${markers.find((marker) => marker.key === key)?.s3_version}`],
    ],
    verb: 'Undelete',
    done: resultOf(markers, 'back'),
  }));

/**
 * The ticks of the rows of one page, and the bar for the chosen ones. A row that has left the page loses its tick.
 * @template {{ key: string }} T
 * @param {Set<string>} chosen
 * @param {T[]} rows Those that can be chosen.
 */
function choice(chosen, rows) {
  const keys = new Set(rows.map(({ key }) => key));
  for (const key of chosen) if (!keys.has(key)) chosen.delete(key);
  /** @type {(keys: Iterable<string>, isChosen: boolean) => void} */
  const choose = (keys, isChosen) => {
    for (const key of keys) chosen[isChosen ? 'add' : 'delete'](key);
    refresh();
  };
  const isAll = chosen.size === keys.size;
  return {
    /** @param {T} row */
    tick: ({ key }) =>
      h('input', {
        type: 'checkbox',
        'aria-label': `Choose: ${key}`,
        checked: chosen.has(key),
        onclick: () => choose([key], !chosen.has(key)),
      }),
    /** @param {(chosen: T[]) => Content} buttons */
    bar: (buttons) =>
      rows.length > 0 &&
      bar(
        note(chosen.size ? `Chosen: ${list([...chosen], 3)}` : 'Tick objects to act on several.'),
        chosen.size > 0 && buttons(rows.filter(({ key }) => chosen.has(key))),
        h('button', { onclick: () => choose(keys, !isAll) }, isAll ? 'Choose none' : 'Choose all on this page'),
      ),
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

/** @typedef {{ bucket: string, folder: string, chosen: Set<string> }} Shown */

/** @type {(shown: Shown, listed: Answers['objects'], versioning?: string | null) => Content} */
function objectTable({ bucket, folder, chosen }, { folders, objects }, versioning) {
  /** @type {{ key: string, object?: StoredObject }[]} */
  const rows = [...folders.map((key) => ({ key })), ...objects.map((object) => ({ key: object.key, object }))];
  const several = choice(chosen, objects);
  /** @param {StoredObject} object */
  const buttons = ({ key, ...object }) => [
    details({ bucket, key }),
    download(['Download', key], [{ bucket, key }]),
    share({ bucket, key }),
    remove(['Delete', key], bucket, [{ key, ...object }], versioning),
  ];
  return [
    table(
      'Objects',
      rows,
      [
        [
          'Name',
          ({ key, object }) =>
            object
              ? [several.tick(object), visible(key.slice(folder.length)) || '(this folder)']
              : link('bucket', `${bucket}/${key}`, visible(key.slice(folder.length))),
          'long',
        ],
        ['Size', ({ object }) => object && bytes(object.size_bytes), 'number'],
        ['Modified', ({ object }) => object && time(object.modified_unix_ms)],
        ['Actions', ({ object }) => object != null && buttons(object), 'actions'],
      ],
      'There are no objects here.',
    ),
    several.bar((all) => [
      download(
        'Download chosen',
        all.map(({ key }) => ({ bucket, key })),
      ),
      remove('Delete chosen', bucket, all, versioning),
    ]),
  ];
}

/**
 * `after` is the last key of the page before, which has shown its newest version.
 * @type {(shown: Shown, after: string, versions: Version[]) => Content}
 */
function versionTable({ bucket, folder, chosen }, after, versions) {
  const newest = versions.filter(({ key }, index) => key !== (versions[index - 1]?.key ?? after));
  const deleted = newest.filter((row) => row.is_delete_marker);
  const several = choice(chosen, deleted);
  /** @param {Version} row */
  const buttons = (row) => {
    const { key, version } = row;
    if (row.is_delete_marker) return deleted.includes(row) && undelete(['Undelete', key], bucket, [row]);
    return [details({ bucket, key, version }), download(['Download', key], [{ bucket, key, version }])];
  };
  return [
    table(
      'Versions',
      versions,
      [
        [
          'Name',
          (row) => [
            deleted.includes(row) && several.tick(row),
            visible(row.key.slice(folder.length)),
            ' ',
            !newest.includes(row) && badge('earlier', 'info'),
          ],
          'long',
        ],
        ['Size', (row) => (row.is_delete_marker ? badge('deleted', 'info') : bytes(row.size_bytes)), 'number'],
        ['Modified', (row) => time(row.modified_unix_ms)],
        ['Version', (row) => row.s3_version, 'long'],
        ['Actions', buttons, 'actions'],
      ],
      'There are no versions here.',
    ),
    several.bar((all) => undelete('Undelete chosen', bucket, all)),
  ];
}

/** @type {(bucket: string, prefix: string, hasVersions: boolean) => View} */
export function browser(bucket, prefix, hasVersions) {
  const [first, folder] = [{ after: '', after_version: null }, prefix.slice(0, prefix.lastIndexOf('/') + 1)];
  const query = { bucket, prefix, ...first };
  /** @type {Shown} */
  const shown = { bucket, folder, chosen: new Set() };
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
        objects && objectTable(shown, objects, versioning),
        versions && versionTable(shown, query.after, versions.versions),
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
