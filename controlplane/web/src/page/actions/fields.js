// The inputs of a dialog, and their values in the request and in the command. The node checks the values.

import { get, session } from '../api.js';
import { bytes, TIME_UNITS_MS } from '../format.js';
import { h } from '../widgets.js';

/** @param {string} text */
export function wholeNumber(text) {
  if (!/^\d{1,15}$/.test(text)) throw new Error('is not a whole number');
  return Number(text);
}

/** @param {string} text */
export function milliseconds(text) {
  const [, number, unit] = text.trim().match(/^(\d{1,7}) ?(s|min|m|h|d)$/) ?? [];
  if (!Number(number)) throw new Error('is not a time such as 30s, 15min, 12h or 7d');
  return Number(number) * TIME_UNITS_MS[unit];
}

/** @param {string} text */
export const names = (text) =>
  text
    .split(',')
    .map((name) => name.trim())
    .filter(Boolean);

/** @type {Field} */
export const EVERY = { name: 'every_ms', label: 'Every', flag: '--every', parse: milliseconds };
/** @type {() => Field} */
export const newName = () => ({ name: 'name', label: 'Name', isRequired: true, start: session.prefix });
/** @type {(owner: string) => Field} */
export const snapshotName = (owner) => ({
  name: 'name',
  label: 'Name',
  isRequired: true,
  parse: (own) => `${owner}@${own}`,
});
/** @type {(name: string, label: string, flag: Field['flag']) => Field} */
export const checkbox = (name, label, flag) => ({ name, label, flag, type: 'checkbox', present: 'false' });
/** @type {(name: string, label: string, flag: string, hint: string) => Field} */
export const nameList = (name, label, flag, hint) => ({
  name,
  label,
  hint,
  parse: names,
  flag: (text) => names(text).flatMap((one) => [flag, one]),
});

/** @param {string} name */
export const flagOf = (name) => `--${name.replaceAll('_', '-')}`;

/** @type {(name: string, label: string, present?: Maybe) => Field} */
export const countLimit = (name, label, present) => ({
  name,
  label,
  flag: flagOf(name),
  present: `${present || 'off'}`,
  hint: '5000, or off',
  isRequired: true,
  parse: (text) => (text === 'off' ? 0 : wholeNumber(text)),
});
/** @type {(name: string, label: string, present?: Maybe) => Field} */
export const sizeLimit = (name, label, present) => ({
  name,
  label,
  flag: flagOf(name),
  present: present ? bytes(present).replace(' ', '') : 'off',
  hint: '200MiB, or off',
  isRequired: true,
});

/** @type {(value?: string) => Promise<Field>} */
export async function policyChoice(value = 'default') {
  // A cluster whose upgrade is unfinished has no list.
  const all = await get('policies').catch(() => [{ name: value }]);
  return { name: 'policy', label: 'Policy', flag: '--policy', options: all.map(({ name }) => name), value };
}

/** @param {Field} field */
export function input({ name, label, type, options, suggestions, hint, isRequired: required, ...field }) {
  const value = field.value ?? field.present ?? field.start;
  if (type === 'checkbox')
    return h('label', { class: 'check' }, h('input', { name, type, checked: value === 'true' }), label);
  if (options)
    return h(
      'label',
      {},
      label,
      h(
        'select',
        { name, required },
        options.map((one) => h('option', { selected: one === value }, one)),
      ),
    );
  const list = suggestions && `suggested-${name}`;
  const autocomplete = type ? 'new-password' : 'off';
  return h(
    'label',
    {},
    label,
    h('input', {
      name,
      type,
      value,
      required,
      list,
      placeholder: hint,
      autocomplete,
      autocapitalize: 'none',
      spellcheck: 'false',
    }),
    suggestions &&
      h(
        'datalist',
        { id: list },
        suggestions.map(([value, text]) => h('option', { value }, text)),
      ),
  );
}

/** @type {(field: Field, text: string) => string[]} */
function words({ flag, type }, text) {
  if (typeof flag !== 'string') return flag?.(text) ?? [];
  if (type === 'checkbox') return [text === 'true' ? flag : `${flag}=false`];
  return [flag, text];
}

/**
 * @param {HTMLFormElement} form
 * @param {Field[]} fields
 */
export function read(form, fields) {
  /** @type {{ texts: Record<string, string>, typed: Record<string, string>, values: Record<string, unknown>, flags: string[], isComplete: boolean, isEdited: boolean, error?: Refusal }} */
  const all = { texts: {}, typed: {}, values: {}, flags: [], isComplete: true, isEdited: false };
  const data = new FormData(form);
  for (const field of fields) {
    const { name, type, parse } = field;
    const typed = type === 'checkbox' ? `${data.has(name)}` : `${data.get(name) ?? ''}`;
    const text = typed.trim();
    const isEmpty = !text || text === field.start;
    all.texts[name] = isEmpty ? name.toUpperCase() : text;
    all.typed[name] = text;
    if (isEmpty && field.isRequired) all.isComplete = false;
    if (text === field.present || (isEmpty && (!field.present || field.cleared == null))) continue;
    all.isEdited = true;
    if (isEmpty) {
      all.values[name] = field.cleared;
      continue;
    }
    all.flags.push(...words(field, text));
    try {
      all.values[name] = type === 'checkbox' ? data.has(name) : (parse?.(text) ?? text);
    } catch (error) {
      all.error ??= {
        number: 2,
        message: `${field.label}: "${text}" ${/** @type {Error} */ (error).message}`,
        remedy: 'correct the value',
      };
    }
  }
  return all;
}
