// Elements that all views share.
// Invariant: text becomes a text node, never markup. The page's policy forbids innerHTML.

import { percent } from './format.js';

/** @typedef {Record<string, string | number | boolean | Nothing | ((event: never) => unknown)>} Attributes */

/** The elements with handlers, and the handlers that `show` carries over to one that stays. */
const INTERACTIVE = 'button, details, figure, input[type=checkbox]';
const HANDLERS = ['onclick', 'ontoggle', 'onpointermove', 'onpointerleave', 'onkeydown', 'onblur'];

/** @type {(content: Content) => Node[]} */
function nodes(content) {
  if (Array.isArray(content)) return content.flatMap(nodes);
  if (content instanceof Node) return [content];
  return content || content === 0 ? [new Text(`${content}`)] : [];
}

/** @type {(element: HTMLElement | SVGElement, name: string, value: string) => void} */
function setAttribute(element, name, value) {
  // The page's policy forbids the attribute, and allows the property.
  if (name === 'style') element.style.cssText = value;
  else element.setAttribute(name, value);
}

/** @type {<E extends HTMLElement | SVGElement>(element: E, attributes: Attributes, children: Content) => E} */
const fill = (element, attributes, children) => {
  for (const [name, value] of Object.entries(attributes)) {
    if (typeof value === 'function') Reflect.set(element, name, value);
    else if (value != null && value !== false) setAttribute(element, name, value === true ? '' : `${value}`);
  }
  element.append(...nodes(children));
  return element;
};

/** @type {<T extends keyof HTMLElementTagNameMap>(tag: T, attributes?: Attributes, ...children: Content[]) => HTMLElementTagNameMap[T]} */
export const h = (tag, attributes = {}, ...children) => fill(document.createElement(tag), attributes, children);
/** @type {(tag: string, attributes: Attributes, ...children: Content[]) => SVGElement} */
export const svg = (tag, attributes, ...children) =>
  fill(document.createElementNS('http://www.w3.org/2000/svg', tag), attributes, children);
/** @param {string} id One that index.html has. */
export const byId = (id) => /** @type {HTMLElement} */ (document.getElementById(id));

/**
 * The label names the row of a button. A button with the focus must not become that of another row.
 * @type {(a: Element, b: Element) => boolean}
 */
const isAlike = (a, b) => a.tagName === b.tagName && a.ariaLabel === b.ariaLabel;

/** @type {(present: Element, next: Element) => void} */
function takeHandlers(present, next) {
  for (const name of HANDLERS) Reflect.set(present, name, Reflect.get(next, name));
}

/** @type {(present: HTMLElement | SVGElement, next: Element) => void} */
function update(present, next) {
  if (present.matches(INTERACTIVE)) takeHandlers(present, next);
  // Most of a view stays the same, and the browser compares far faster than this walk.
  if (present.isEqualNode(next)) {
    const sources = next.querySelectorAll(INTERACTIVE);
    for (const [index, element] of present.querySelectorAll(INTERACTIVE).entries())
      takeHandlers(element, sources[index]);
    return;
  }
  for (const name of present.getAttributeNames()) if (!next.hasAttribute(name)) present.removeAttribute(name);
  for (const { name, value } of next.attributes)
    if (present.getAttribute(name) !== value) setAttribute(present, name, value);
  // After a click, the attribute no longer changes the tick.
  if (present instanceof HTMLInputElement && present.type === 'checkbox')
    present.checked = next.hasAttribute('checked');
  show(present, [...next.childNodes]);
}

/**
 * Gives `parent` this content, and keeps the elements that it can. So focus, selection and scrolling stay.
 * @param {Element} parent
 * @param {Content[]} children
 */
export function show(parent, ...children) {
  const [present, wanted] = [[...parent.childNodes], nodes(children)];
  for (const [index, next] of wanted.entries()) {
    const old = present[index];
    const isElement = old instanceof HTMLElement || old instanceof SVGElement;
    if (!old) parent.append(next);
    else if (isElement && next instanceof Element && isAlike(old, next)) update(old, next);
    else if (!old.isEqualNode(next)) old.replaceWith(next);
  }
  for (const old of present.slice(wanted.length)) old.remove();
}

const TONES = Object.entries({
  good: 'healthy up ok running',
  info: 'info leader voter maintenance leaving resyncing waiting reversing standby starting paused saved moving',
  warning: 'warning degraded unknown incomplete stalled interrupted fenced isolated errors late failing failover',
});

/** @param {string} state One that no list has is an error. */
export const toneOf = (state) => TONES.find(([, states]) => states.split(' ').includes(state))?.[0] ?? 'error';
/** @param {string} word */
export const badge = (word, tone = toneOf(word)) => h('span', { class: `badge ${tone}` }, word);

/** @type {(share: number, label: string, tone?: string) => HTMLElement} */
export const meter = (share, label, tone = share > 0.95 ? 'error' : share > 0.85 ? 'warning' : '') =>
  h(
    'span',
    { class: `meter ${tone}`, role: 'img', 'aria-label': `${label}: ${percent(share || 0)}` },
    h('span', { style: `width: ${100 * Math.min(share || 0, 1)}%` }),
  );

/** @param {Content} text */
export const note = (text) => h('p', { class: 'dim' }, text);
/** @param {Content[]} children The first one stands on the left, and the others on the right. */
export const bar = (...children) => h('div', { class: 'bar' }, children);
/** @type {(text: Content, ...controls: Content[]) => HTMLElement} */
export const title = (text, ...controls) => bar(h('h1', {}, text), controls);
/** @type {(text: Content, ...controls: Content[]) => HTMLElement} */
export const heading = (text, ...controls) => bar(h('h2', {}, text), controls);
/** @param {Content[]} children */
export const section = (...children) => h('section', {}, children);
/** @param {Content[]} children */
export const columns = (...children) => h('div', { class: 'columns' }, children);
/** @param {([string, Content] | Nothing)[]} pairs */
export const facts = (pairs) =>
  h(
    'dl',
    { class: 'facts' },
    pairs.map((pair) => pair && [h('dt', {}, pair[0]), h('dd', {}, pair[1])]),
  );
/** @param {([string, Content] | Nothing)[]} pairs */
export const tiles = (pairs) =>
  h(
    'dl',
    { class: 'tiles' },
    pairs.map((pair) => pair && h('div', {}, h('dt', {}, pair[0]), h('dd', {}, pair[1]))),
  );
/** @type {(view: string, argument: string) => string} */
export const hashOf = (view, argument) => `#${view}/${encodeURIComponent(argument)}`;
/** @type {(view: string, argument: string, text?: string) => HTMLElement} */
export const link = (view, argument, text = argument) => h('a', { href: hashOf(view, argument) }, text);

/** @param {Periodic} row A mirror, or a schedule of backups. */
export function periodicState({ state, problem }) {
  const [what, remedy] = problem?.split('; what to do: ') ?? [];
  return [badge(state), what && note(what), remedy && note(`What to do: ${remedy}`)];
}

/** @param {Refusal} error */
export const failure = ({ number, message, remedy }) =>
  h(
    'div',
    { class: 'finding error' },
    h('p', {}, number ? `Error ${number}: ` : '', message),
    remedy && note(`What to do: ${remedy}`),
  );

const ANNOUNCED_MS = 6000;
let announcement = 0;

/** @param {string} text */
export function announce(text) {
  show(byId('done'), text);
  clearTimeout(announcement);
  announcement = setTimeout(() => show(byId('done')), ANNOUNCED_MS);
}

/** @type {(label: string, text: string) => HTMLElement} */
export function copyable(label, text) {
  /** @param {{ currentTarget: HTMLElement }} event */
  const copy = ({ currentTarget }) =>
    navigator.clipboard.writeText(text).then(
      () => show(currentTarget, 'Copied'),
      () => show(currentTarget, 'Copy it by hand'),
    );
  return h(
    'div',
    { class: 'copyable' },
    bar(note(label), h('button', { type: 'button', onclick: copy }, 'Copy')),
    // A line must not break at the hyphens of an option.
    h(
      'code',
      {},
      text.split(/(?<= )(--[a-z-]+)/).map((part, index) => (index % 2 ? h('span', { class: 'option' }, part) : part)),
    ),
  );
}
