// Failure domains, their hosts, the hosts' disks, and broken links, in one drawing. Many hosts get small tiles.

import { bytes, count, list } from '../format.js';
import { h, hashOf, svg, toneOf } from '../widgets.js';

/** @typedef {{ x: number, y: number }} Point */

/** The sizes of a host's tile, in pixels. `head` is the room for its name. */
const LARGE = { width: 140, height: 84, gap: 12, padding: 8, head: 36 };
const SMALL = { width: 38, height: 24, gap: 4, padding: 4, head: 0 };
const LARGE_HOSTS_MAX = 18;
const RACK = { padding: 10, head: 30, gap: 12 };
const DISK_WIDTH_MAX = 20;
const CHARACTER_WIDTH = 8;
const LINKS_MAX = 400;
/** From this share on, `health` reports a store as full. */
export const FULL = 0.95;

/** @param {Store} store */
export function storeState(store) {
  if (store.failed) return 'failed';
  if (store.used_bytes == null) return 'unknown';
  if (store.used_bytes > FULL * store.capacity_bytes || (store.fullest_percent ?? 0) > 100 * FULL) return 'full';
  if (store.isFailing && !store.leaving) return 'failing';
  return store.leaving ? 'leaving' : store.checksum_errors ? 'errors' : 'ok';
}

/** @param {Host} host */
export function hostState(host) {
  if (host.state !== 'up') return host.state;
  return /** @type {const} */ (['fenced', 'isolated', 'maintenance', 'leaving']).find((mark) => host[mark]) ?? 'up';
}

/** @type {(text: string, width: number) => string} */
function fit(text, width) {
  const most = Math.floor(width / CHARACTER_WIDTH);
  return text.length > most ? `…${text.slice(1 - most)}` : text;
}

/** @type {(host: Host, at: Point, tile: typeof LARGE) => SVGElement} */
function drawHost(host, at, { width, height, padding, head }) {
  const [state, inner, bottom] = [hostState(host), width - 2 * padding, height - padding];
  const [pitch, full] = [Math.min(DISK_WIDTH_MAX, inner / host.stores.length), bottom - padding - head];
  // All disks of one tone are one path, so that thousands of disks are few elements.
  /** @type {Record<string, { frames: string, levels: string }>} */
  const tones = {};
  for (const [index, store] of host.stores.entries()) {
    /** @param {number} share */
    const column = (share) =>
      `M${(padding + index * pitch).toFixed(1)} ${bottom}v${(-full * share).toFixed(1)}h${(0.8 * pitch).toFixed(1)}V${bottom}z`;
    const tone = toneOf(storeState(store));
    tones[tone] ??= { frames: '', levels: '' };
    tones[tone].frames += column(1);
    tones[tone].levels += column(store.failed ? 1 : (store.used_bytes ?? 0) / (store.capacity_bytes || 1));
  }
  const troubled = host.stores.filter((store) => !['ok', 'unknown'].includes(storeState(store)));
  const problems = troubled.map((store) => `${store.device} ${storeState(store)}`);
  const tone = state === 'up' && troubled.length ? 'warning' : toneOf(state);
  return svg(
    'a',
    { href: hashOf('node', host.name), class: `host ${tone}`, transform: `translate(${at.x} ${at.y})` },
    svg(
      'title',
      {},
      list([`${host.name}: ${state}`, `${bytes(host.used_bytes)} of ${bytes(host.capacity_bytes)}`, ...problems]),
    ),
    svg('rect', { width, height, rx: padding - 1 }),
    head > 0 && [
      svg('text', { x: padding, y: 20, class: 'name' }, fit(host.name, inner)),
      svg('text', { x: padding, y: 36 }, `${state}, ${count(host.stores.length, 'disk')}`),
    ],
    Object.entries(tones).map(([tone, { frames, levels }]) => [
      svg('path', { class: `frame ${tone}`, d: frames }),
      svg('path', { class: `level ${tone}`, d: levels }),
    ]),
  );
}

/** @param {Host[]} hosts */
function domainsOf(hosts) {
  /** @type {Map<string, Host[]>} */
  const domains = new Map();
  for (const host of hosts) {
    const name = ['', 'default'].includes(host.failure_domain) ? 'Hosts' : host.failure_domain;
    domains.set(name, [...(domains.get(name) ?? []), host]);
  }
  // Hundreds of frames with a host or two each would not fit on a screen.
  if (domains.size > 2 * LARGE_HOSTS_MAX)
    return [...new Map([[`${domains.size} failure domains`, [...domains.values()].flat()]])];
  return [...domains].sort(([a], [b]) => a.localeCompare(b, 'en', { numeric: true }));
}

/** @type {(a?: Point, b?: Point) => Content} */
const drawLink = (a, b) =>
  a &&
  b &&
  svg(
    'g',
    { class: 'broken' },
    svg('path', {
      d: `M${a.x} ${a.y}Q${(a.x + b.x) / 2 + Math.abs(a.y - b.y) / 6} ${(a.y + b.y) / 2 + 36} ${b.x} ${b.y}`,
    }),
    [a, b].map(({ x, y }) => svg('circle', { cx: x, cy: y, r: 3.5 })),
  );

/** @type {(hosts: Host[], links: Link[], width: number) => HTMLElement} */
export function racks(hosts, links, width) {
  const [tile, domains] = [hosts.length > LARGE_HOSTS_MAX ? SMALL : LARGE, domainsOf(hosts)];
  const [across, down] = [tile.width + tile.gap, tile.height + tile.gap];
  const columnsMax = Math.max(1, Math.floor((width - 2 * RACK.padding + tile.gap) / across));
  /** @type {Map<string, Point>} */
  const ports = new Map();
  let [x, y, bottom] = [0, 0, 0];
  const drawn = domains.map(([name, members]) => {
    const isWide = domains.length === 1 || (columnsMax < 8 && tile === SMALL);
    const columns = Math.min(columnsMax, isWide ? members.length : Math.round(Math.sqrt(members.length)));
    const frame = {
      width: columns * across - tile.gap + 2 * RACK.padding,
      height: Math.ceil(members.length / columns) * down - tile.gap + RACK.head + RACK.padding,
    };
    if (x > 0 && x + frame.width > width) [x, y] = [0, bottom + RACK.gap];
    const tiles = members.map((host, index) => {
      const at = {
        x: x + RACK.padding + (index % columns) * across,
        y: y + RACK.head + Math.floor(index / columns) * down,
      };
      ports.set(host.name, { x: at.x + tile.width / 2, y: at.y + tile.height });
      return drawHost(host, at, tile);
    });
    const rack = [
      svg('rect', { class: 'rack', x, y, ...frame, rx: 8 }),
      svg('text', { x: x + RACK.padding, y: y + 20 }, fit(name, frame.width - RACK.padding)),
      tiles,
    ];
    [x, bottom] = [x + frame.width + RACK.gap, Math.max(bottom, y + frame.height)];
    return rack;
  });
  const pairs = new Map(links.map((link) => [[link.from, link.to].sort().join(' – '), link]));
  return h(
    'figure',
    { class: 'racks' },
    svg(
      'svg',
      {
        viewBox: `0 0 ${width} ${bottom + RACK.gap}`,
        role: 'group',
        'aria-label': 'Hosts and their disks, by failure domain',
      },
      drawn,
      [...pairs.values()].slice(0, LINKS_MAX).map(({ from, to }) => drawLink(ports.get(from), ports.get(to))),
    ),
    h(
      'figcaption',
      {},
      'Each column is a disk, filled as far as it is used.',
      h('span', { class: 'key warning' }, 'needs attention'),
      h('span', { class: 'key error' }, 'down or failed'),
      pairs.size > 0 && h('strong', {}, `Broken links (dashed): ${list([...pairs.keys()], 5)}`),
    ),
  );
}
