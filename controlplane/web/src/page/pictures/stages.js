// The time of a volume's operations: the way of a write from the guest to the disks, and the reasons for the latency.

import { bytes, count, latency, list, percent, rate } from '../format.js';
import { h, meter, note } from '../widgets.js';

/** Below this, no remedy is worth the work. */
const SLOW_US = 5000;

/**
 * The reasons for the latency of one volume, as `xsan-debug why` gives them.
 * @type {(why: Why, subject: Content) => HTMLElement}
 */
export function reasons(why, subject) {
  const [first] = why.reasons;
  const parts = why.reasons
    .slice(0, 3)
    .map((cost) => `${percent(cost.us / why.us_mean)} ${cost.node ? `at ${cost.node}: ` : ''}${cost.description}`);
  const isSlow = why.us_mean >= SLOW_US;
  return h(
    'div',
    { class: `finding ${isSlow ? 'warning' : ''}` },
    h('p', {}, subject, ` ${latency(why.us_mean)}, at ${rate(why.operations_per_second)} operations/s`),
    parts.map(note),
    first && isSlow && note(`What to do: ${first.remedy}`),
  );
}

/** @type {(volume: Volume, use: Use, why: Why) => Content} */
export function writePath(volume, { node, writes, stages: { limit, network, replicas } }, why) {
  if (!replicas) return null;
  const disks = why.reasons.filter((cost) => cost.reason === 'device');
  const disksUs = disks.length ? disks.reduce((sum, cost) => sum + cost.us, 0) : null;
  const totalUs = (limit?.us_p50 ?? 0) + (network?.us_p50 ?? 0) + replicas.us_p50;
  /** @type {(name: string, value: string, ...details: Content[]) => HTMLElement} */
  const box = (name, value, ...details) => h('li', {}, name, h('strong', {}, value), details);
  /** @type {(name: string, stage: Stage | undefined, text: string) => HTMLElement} */
  const timed = (name, stage, text) =>
    box(
      name,
      stage ? latency(stage.us_p50) : 'no wait',
      meter((stage?.us_p50 ?? 0) / totalUs, 'Share of the time', ''),
      note(list([text, stage && `p99 ${latency(stage.us_p99)}`])),
    );
  const guests = list(volume.holds.filter((hold) => hold.node === node).map((hold) => hold.vm));
  return h(
    'figure',
    {},
    h('figcaption', {}, h('strong', {}, `A write through ${node}`), 'Medians since the start of the node'),
    h(
      'ol',
      { class: 'path' },
      box(guests ?? 'Client', `${rate(writes.per_second)} writes/s`, note(`${bytes(writes.bytes_per_second)}/s now`)),
      timed('Gateway', limit, 'for limits and quotas'),
      timed('Network', network, 'to the primary and back'),
      timed(count(volume.replica_count, 'replica'), replicas, 'until the last one has it'),
      box(
        'Their disks',
        latency(disksUs),
        note(disks.length ? `mean of all operations now, most at ${disks[0].node}` : 'no I/O now'),
      ),
    ),
  );
}
