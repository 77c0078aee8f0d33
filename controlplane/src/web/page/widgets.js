// Elements and formats that all views share.
// Invariant: text becomes a text node, never markup. The page's policy forbids innerHTML.

const flat = (children) => children.flat(Infinity).filter((child) => child != null && child !== false);

function fill(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (typeof value === 'function') element[name] = value;
    else if (value != null && value !== false) element.setAttribute(name, value === true ? '' : value);
  }
  element.append(...flat(children));
  return element;
}

export const h = (tag, attributes = {}, ...children) => fill(document.createElement(tag), attributes, children);
const svg = (tag, attributes, ...children) => fill(document.createElementNS('http://www.w3.org/2000/svg', tag), attributes, children);

/** Gives `parent` these children, and keeps those that are equal. So focus, selection and scrolling stay. */
export function show(parent, ...children) {
  const wanted = flat(children).map((child) => (child instanceof Node ? child : new Text(child)));
  wanted.forEach((next, index) => {
    const present = parent.childNodes[index];
    if (!present) return parent.append(next);
    if (present === next) return;
    if (next instanceof Text || !present.cloneNode().isEqualNode(next.cloneNode())) {
      if (!present.isEqualNode(next)) present.replaceWith(next);
    } else {
      present.onclick = next.onclick;
      show(present, [...next.childNodes]);
    }
  });
  while (parent.childNodes.length > wanted.length) parent.lastChild.remove();
}

export const count = (number, noun) => `${number.toLocaleString('en')} ${noun}${number === 1 ? '' : 's'}`;
export const rate = (number) => number.toLocaleString('en', { maximumFractionDigits: number < 10 ? 1 : 0 });
export const percent = (share) => `${Math.round(100 * share)} %`;
export const time = (unixMs) => new Date(unixMs).toLocaleString('sv');
const short = (number) => String(Number(number.toPrecision(number >= 1000 ? 4 : 3)));

export function bytes(number) {
  if (number == null) return '?';
  const unit = Math.max(0, Math.min(5, Math.floor(Math.log2(number) / 10)));
  return `${unit ? short(number / 1024 ** unit) : Math.round(number)} ${['B', 'KiB', 'MiB', 'GiB', 'TiB', 'PiB'][unit]}`;
}

export function latency(us) {
  if (us == null) return '–';
  return us < 999.5 ? `${Math.round(us)} µs` : us < 999500 ? `${short(us / 1e3)} ms` : `${short(us / 1e6)} s`;
}

export function duration(ms) {
  const units = [[31536e6, 'year'], [864e5, 'day'], [36e5, 'hour'], [6e4, 'minute']];
  const [size, name] = units.find(([size]) => ms >= 2 * size) ?? [1000, 'second'];
  return count(Math.round(ms / size), name);
}

const TONES = {
  good: ['healthy', 'up', 'ok', 'running'],
  info: ['info', 'leader', 'voter', 'maintenance', 'leaving', 'resyncing', 'waiting', 'reversing', 'standby', 'starting', 'paused'],
  warning: ['warning', 'degraded', 'unknown', 'incomplete', 'stalled', 'interrupted', 'fenced', 'errors', 'late', 'failing', 'failover'],
};

/** A state. One that no list has is an error. */
export const badge = (word) =>
  h('span', { class: `badge ${Object.keys(TONES).find((tone) => TONES[tone].includes(word)) ?? 'error'}` }, word);

export function meter(share, label, tone = share > 0.95 ? 'error' : share > 0.85 ? 'warning' : '') {
  const bar = h('span');
  bar.style.width = `${100 * Math.min(share || 0, 1)}%`;
  return h('span', { class: `meter ${tone}`, role: 'img', 'aria-label': `${label}: ${percent(share || 0)}` }, bar);
}

export const note = (text) => h('p', { class: 'dim' }, text);
export const section = (title, ...children) => h('section', {}, title && h('h2', {}, title), children);
export const facts = (pairs) => h('dl', { class: 'facts' }, pairs.filter(Boolean).map(([name, value]) => [h('dt', {}, name), h('dd', {}, value)]));
export const volumeLink = (name) => h('a', { href: `#volume/${encodeURIComponent(name)}` }, name);

/** `columns` has a title, a function that makes the cell of a row, and optionally its class. */
export function table(label, rows, columns, empty) {
  if (!rows.length) return empty && note(empty);
  const head = columns.map(([title, , kind]) => h('th', { scope: 'col', class: kind }, title));
  const body = rows.map((row) => h('tr', {}, columns.map(([, cell, kind]) => h('td', { class: kind }, cell(row) ?? '–'))));
  return h('div', { class: 'scroll' }, h('table', { 'aria-label': label }, h('thead', {}, h('tr', {}, head)), h('tbody', {}, body)));
}

export const failure = (error) =>
  h('div', { class: 'finding error' },
    h('p', {}, error.number ? `Error ${error.number}: ` : '', error.message),
    error.remedy && note(`What to do: ${error.remedy}`));

/** The last hour. `lines` has a name, and a function that gives the value of a step. A missing step is a gap. */
export function chart(title, history, lines, format) {
  const hourMs = 36e5;
  const top = Math.max(0, ...lines.flatMap(([, value]) => history.steps.map(value))) * 1.1;
  const paths = lines.map(([, value], index) => {
    let last = Infinity;
    const points = history.steps.filter((step) => value(step) != null).map((step) => {
      const point = `${(1000 - (1000 * step.age_ms) / hourMs).toFixed(1)} ${(98 - (98 * value(step)) / (top || 1)).toFixed(1)}`;
      const isGap = last - step.age_ms > history.step_ms;
      last = step.age_ms;
      return isGap ? `M${point}h-4L${point}` : `L${point}`;
    });
    return svg('path', { class: index ? 'second' : 'first', d: points.join('') });
  });
  const now = history.steps.at(-1);
  const legend = lines.map(([name, value], index) =>
    h('span', { class: index ? 'second' : 'first' }, `${name} ${now ? format(value(now)) : '–'}`));
  return h('figure', {},
    h('figcaption', {}, h('span', {}, title), legend),
    svg('svg', { viewBox: '0 0 1000 100', preserveAspectRatio: 'none', role: 'img', 'aria-label': `${title} in the last hour` }, paths),
    h('div', { class: 'axis' }, h('span', {}, '1 hour ago'), h('span', {}, top ? `0 to ${format(top)}` : ''), h('span', {}, 'now')));
}

/** The reasons for the latency of one volume, as `xsan-debug why` gives them. */
export function reasons(why, subject) {
  const [first] = why.reasons;
  const part = (cost) => `${percent(cost.us / why.us_mean)} ${cost.node ? `at ${cost.node}: ` : ''}${cost.description}`;
  // Below this, no remedy is worth the work.
  const isSlow = why.us_mean >= 5000;
  return h('div', { class: `finding ${isSlow ? 'warning' : ''}` },
    h('p', {}, subject, ` ${latency(why.us_mean)} for each of ${rate(why.operations_per_second)} operations per second`),
    first && note(why.reasons.slice(0, 3).map(part).join(' · ')),
    first && isSlow && note(`What to do: ${first.remedy}`));
}
