// The dialog that uploads files as objects, with its dry run.

import { get, refresh, refusal, upload } from '../api.js';
import { bytes, count, list, shell } from '../format.js';
import { announce, copyable, failure, h, meter, note, show } from '../widgets.js';
import { dialog, openDialog } from './dialog.js';

const NAME_REUSED = 398;

/** @param {{ bucket: string, key: string }} place */
const exists = async ({ bucket, key }) => (await get('objects', { bucket, prefix: key })).objects[0]?.key === key;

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
export function askForFiles(bucket, start) {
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
