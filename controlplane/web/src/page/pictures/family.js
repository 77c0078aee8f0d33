// The tree of volumes that share data: each volume has its snapshots below it, and each snapshot its clones.

import { count, rate, time } from '../format.js';
import { h, link } from '../widgets.js';

const CLONES_MAX = 8;
/** Of the snapshots without clones, only this many of the newest are drawn. */
const LEAVES_MAX = 3;

/** @type {(name: string, snapshots: Snapshot[]) => Snapshot | undefined} */
export const originOf = (name, snapshots) => snapshots.find((snapshot) => snapshot.clones.includes(name));

/** @type {(current: string, snapshots: Snapshot[]) => HTMLElement} */
export function familyTree(current, snapshots) {
  const ancestors = [current];
  for (let origin = originOf(current, snapshots); origin; origin = originOf(origin.volume, snapshots))
    ancestors.unshift(origin.volume);
  /** @param {string} text */
  const more = (text) => h('li', {}, h('span', { class: 'dim' }, text));
  /** @type {(snapshot: Snapshot) => HTMLElement} */
  const branch = ({ name, volume, clones, created_unix_ms }) => {
    const shown = clones.filter((clone, index) => index < CLONES_MAX || ancestors.includes(clone));
    return h(
      'li',
      {},
      h('span', { class: 'snapshot' }, name.slice(volume.length)),
      ' ',
      h('small', { class: 'dim' }, time(created_unix_ms)),
      shown.length > 0 &&
        h(
          'ul',
          {},
          shown.map(trunk),
          shown.length < clones.length && more(`and ${rate(clones.length - shown.length)} more`),
        ),
    );
  };
  /** @type {(name: string) => HTMLElement} */
  const trunk = (name) => {
    const own = snapshots.filter((snapshot) => snapshot.volume === name);
    const shown = own.filter((snapshot, index) => snapshot.clones.length || index >= own.length - LEAVES_MAX);
    return h(
      'li',
      {},
      h(
        'span',
        { class: 'volume', 'aria-current': name === current && 'true' },
        name === current ? name : link('volume', name),
      ),
      own.length > 0 &&
        h(
          'ul',
          {},
          shown.length < own.length && more(count(own.length - shown.length, 'older snapshot')),
          shown.map(branch),
        ),
    );
  };
  return h('ul', { class: 'tree' }, trunk(ancestors[0]));
}
