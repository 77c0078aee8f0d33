// Tables, and the controls that select their rows.

import { refresh } from './api.js';
import { list, rate } from './format.js';
import { bar, h, note } from './widgets.js';

const ROWS_MAX = 50;

/**
 * A column of the class `actions` is left out if no row has a button.
 * @template T
 * @param {string} label
 * @param {T[]} rows
 * @param {Column<T>[]} columns
 * @param {string} [empty] The text in place of a table without rows.
 */
export function table(label, rows, columns, empty) {
  if (!rows.length) return empty && note(empty);
  const shown = columns.filter(
    ([, cell, kind]) => kind !== 'actions' || rows.some((row) => h('td', {}, cell(row)).firstChild),
  );
  const head = shown.map(([title, , kind]) => h('th', { scope: 'col', class: kind }, title));
  const body = rows.map((row) =>
    h(
      'tr',
      {},
      shown.map(([title, cell, kind]) => {
        const content = cell(row);
        return h(
          'td',
          { class: kind, 'data-title': title, 'data-empty': content == null },
          h('div', {}, content ?? '–'),
        );
      }),
    ),
  );
  return h(
    'div',
    { class: 'scroll' },
    h('table', { 'aria-label': label }, h('thead', {}, h('tr', {}, head)), h('tbody', {}, body)),
  );
}

/** @type {(query: Query, field: string) => (event: { target: { value: string } }) => void} */
const choose = (query, field) => (event) => {
  Object.assign(query, { [field]: event.target.value, offset: 0 });
  refresh();
};

/** @param {Query} query */
export const search = (query) =>
  h('input', { type: 'search', placeholder: 'Search', 'aria-label': 'Search', oninput: choose(query, 'search') });

/** @type {(query: Query, field: string, label: string, texts: Record<string, string>) => HTMLElement} */
export const select = (query, field, label, texts) =>
  h(
    'select',
    { 'aria-label': label, onchange: choose(query, field) },
    Object.entries(texts).map(([value, text]) => h('option', { value }, text)),
  );

/**
 * Selects a page of a list that the node sends whole.
 * @type {<T>(all: T[], query: { search: string, offset: number }, text: (row: T) => string) => Rows<T>}
 */
export const selected = (all, { search, offset }, text) => {
  const found = all.filter((row) => text(row).toLowerCase().includes(search.trim().toLowerCase()));
  return { total: found.length, offset, limit: ROWS_MAX, rows: found.slice(offset, offset + ROWS_MAX) };
};

/** @type {(label: string, query: Query, change: Query | Nothing) => HTMLElement} */
export function pageButton(label, query, change) {
  const onclick = () => {
    Object.assign(query, change);
    refresh();
  };
  return h('button', { disabled: !change, onclick }, label);
}

/** @type {(page: Rows<unknown>, query: Query) => Content} */
export const pages = ({ total, offset, limit, rows }, query) =>
  (total > limit || offset > 0) &&
  bar(
    note(`${rate(offset + 1)} to ${rate(offset + rows.length)} of ${rate(total)}`),
    pageButton('Previous', query, offset > 0 && { offset: Math.max(0, offset - limit) }),
    pageButton('Next', query, offset + limit < total && { offset: offset + limit }),
  );

/** @param {string[]} nodes */
export const silentNodes = (nodes) =>
  nodes.length > 0 && note(`Records are missing from nodes that do not answer: ${list(nodes)}.`);
