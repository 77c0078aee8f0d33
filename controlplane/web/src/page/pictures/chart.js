// A chart of up to an hour. Its legend has the values under the pointer, or else the newest ones.

import { bytes, timeOfDay } from '../format.js';
import { h, show, svg } from '../widgets.js';

/** @typedef {[name: string, value: (step: Step) => Maybe]} Line */

/** A chart spans a multiple of this, so that its halves are whole minutes. */
const SPAN_UNIT_MS = 2 * 6e4;
/**
 * The age that the pointer or the arrow keys have chosen, by the title of the chart. It outlasts a redraw.
 * @type {Map<string, number | undefined>}
 */
const chosen = new Map();

/**
 * The end of an axis: a round number whose half is round too.
 * @type {(most: number, base: number) => number}
 */
function roundUp(most, base) {
  if (most <= 2) return 2;
  const unit = base ** Math.floor(Math.log(most) / Math.log(base));
  return unit * ([1, 2, 4, 6, 10, 20, 40, 60, 100, 200, 400, 600].find((step) => step * unit >= most) ?? base);
}

/**
 * The runs of steps with a value. Gaps lie between them.
 * @type {(history: Past, value: Line[1]) => Step[][]}
 */
function runs({ steps, step_ms }, value) {
  /** @type {Step[][]} */
  const all = [];
  let last = Infinity;
  for (const step of steps.filter((step) => value(step) != null)) {
    if (last - step.age_ms > step_ms) all.push([]);
    all[all.length - 1].push(step);
    last = step.age_ms;
  }
  return all;
}

/** @type {(title: string, history: Past, lines: Line[], format: (value: Maybe) => string) => HTMLElement} */
export function chart(title, history, lines, format) {
  const { steps, step_ms } = history;
  const spanMs = SPAN_UNIT_MS * Math.ceil((steps[0]?.age_ms || 1) / SPAN_UNIT_MS);
  const top = roundUp(
    Math.max(0, ...lines.flatMap(([, value]) => steps.map((step) => value(step) ?? 0))),
    format === bytes ? 1024 : 1000,
  );
  /** @param {number} ageMs */
  const x = (ageMs) => (100 - (100 * ageMs) / spanMs).toFixed(2);
  /** @type {(line: Line, index: number) => Content} */
  const draw = ([, value], index) =>
    runs(history, value).map((run) => {
      const d = `M${run.map((step) => `${x(step.age_ms)} ${(100 - (100 * (value(step) ?? 0)) / top).toFixed(1)}`).join('L')}h0`;
      return svg(
        'g',
        { class: `series-${index}` },
        svg('path', { class: 'area', d: `${d}V100H${x(run[0].age_ms)}Z` }),
        svg('path', { class: 'line', d }),
      );
    });
  const content = () => {
    const ageMs = chosen.get(title);
    const step = ageMs == null ? steps.at(-1) : steps.find((step) => step.age_ms === ageMs);
    return [
      h(
        'figcaption',
        {},
        h('strong', {}, title),
        lines.map(([name, value], index) =>
          h('span', { class: `key series-${index}` }, `${name} ${step ? format(value(step)) : '–'}`),
        ),
        ageMs != null && h('time', {}, timeOfDay(Date.now() - ageMs).slice(0, 5)),
      ),
      h(
        'div',
        { class: 'values' },
        [top, top / 2, 0].map((value) => h('span', {}, format(value))),
      ),
      svg(
        'svg',
        { viewBox: '0 0 100 100', preserveAspectRatio: 'none', role: 'img', 'aria-label': `${title} over time` },
        svg('path', { class: 'grid', d: 'M0 0H100M0 50H100M0 100H100' }),
        lines.map(draw),
        ageMs != null && svg('path', { class: 'cursor', d: `M${x(ageMs)} 0V100` }),
      ),
      h(
        'div',
        { class: 'times' },
        [spanMs, spanMs / 2, 0].map((age) => h('span', {}, timeOfDay(Date.now() - age).slice(0, 5))),
      ),
    ];
  };
  /** @type {(event: Event, ageMs?: number) => void} */
  const choose = ({ currentTarget }, ageMs) => {
    chosen.set(title, ageMs && step_ms * Math.round(Math.max(0, Math.min(spanMs, ageMs)) / step_ms));
    show(/** @type {Element} */ (currentTarget), content());
  };
  /** @param {PointerEvent & { currentTarget: Element }} event */
  const onpointermove = (event) => {
    const plot = event.currentTarget.querySelector('svg')?.getBoundingClientRect();
    if (plot) choose(event, (spanMs * (plot.right - event.clientX)) / plot.width);
  };
  /** @param {KeyboardEvent} event */
  const onkeydown = (event) => {
    const change = { ArrowLeft: step_ms, ArrowRight: -step_ms }[event.key];
    if (change) choose(event, (chosen.get(title) ?? 0) + change);
  };
  return h(
    'figure',
    { class: 'chart', tabindex: 0, onpointermove, onkeydown, onpointerleave: choose, onblur: choose },
    content(),
  );
}
