// The largest users of the space, as parts of one bar.

import { bytes, count } from '../format.js';
import { h, link, note } from '../widgets.js';

/** @type {Record<string, string | undefined>} */
const VIEWS = { volume: 'volume', 'file system': 'fs' };

/** @param {Space} space */
export function spaceUsers({ largest, other_count, other_bytes }) {
  if (other_bytes == null || largest.some((user) => user.raw_bytes == null))
    return note('The users of the space are unknown while some data cannot be counted.');
  const named = largest.map(({ kind, name, raw_bytes }) => {
    const view = VIEWS[kind];
    return { label: view ? link(view, name) : `buckets in ${name}`, size: raw_bytes };
  });
  const parts = [...named, { label: count(other_count, 'other'), size: other_bytes }].filter((part) => part.size);
  return (
    parts.length > 0 &&
    h(
      'figure',
      { class: 'shares' },
      h(
        'figcaption',
        {},
        h('strong', {}, 'What uses the space'),
        'With all replicas, snapshots and clones, before compression',
      ),
      h(
        'div',
        { 'aria-hidden': 'true' },
        parts.map(({ size }, index) => h('span', { class: `series-${index}`, style: `flex-grow: ${size}` })),
      ),
      h(
        'ul',
        {},
        parts.map(({ label, size }, index) =>
          h('li', { class: `key series-${index}` }, label, ' ', h('span', { class: 'dim' }, bytes(size))),
        ),
      ),
    )
  );
}
