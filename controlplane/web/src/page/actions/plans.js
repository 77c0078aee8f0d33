// Shows the dry runs of the API: the data that would move, the time for that, and the risk.

import { bytes, count, duration, list } from '../format.js';
import { facts } from '../widgets.js';

/** @param {Speed} plan */
const speed = (plan) => `${bytes(plan.bytes_per_second)}/s (${plan.rate_is_measured ? 'measured' : 'assumed'})`;

/** @param {NodePlan} plan */
export function nodePlan(plan, isOfDisk = false) {
  const keepers = plan.keeper_moves ? `, ${count(plan.keeper_moves, 'keeper')}` : '';
  const atRisk = count(plan.groups_at_risk, 'group');
  const risks = [
    plan.groups_stopped && `the I/O of ${count(plan.groups_stopped, 'group')} stops while the node is down`,
    plan.groups_at_risk &&
      (isOfDisk
        ? `${count(plan.groups_at_risk, 'time')}, a group lacks one replica while it is copied within the node, a few at a time`
        : `one more failure stops the I/O of ${atRisk}`),
    plan.replicas_without_room &&
      `${count(plan.replicas_without_room, 'replica')} (${bytes(plan.bytes_without_room)}) find no room`,
    plan.misplaced && `${plan.misplaced} replicas or keepers move to other media than their policy names`,
    plan.volumes_on_one_disk.length && `the writes to ${list(plan.volumes_on_one_disk)} are on one disk meanwhile`,
    plan.volumes_open.length && `the clients of ${list(plan.volumes_open)} lose their connection when the node stops`,
  ];
  // The cluster has planned nothing then, and "Risk: none" would contradict the refusal.
  if (plan.refusal && !risks.some(Boolean)) return null;
  const cost = `${bytes(plan.bytes_to_move)}, about ${duration(plan.move_ms)} at ${speed(plan)}`;
  return facts([
    [
      'Groups',
      list([
        `replica of ${plan.groups}`,
        `primary of ${plan.primary_groups}`,
        plan.keeper_groups > 0 && `keeper of ${plan.keeper_groups}`,
      ]),
    ],
    ['Moves', plan.moves || keepers ? `${count(plan.moves, 'replica')}${keepers}, ${cost}` : 'none'],
    plan.fullest_node !== '' && ['Fullest store', `${plan.fullest_percent} % at ${plan.fullest_node}`],
    ['Risk', risks.filter(Boolean).join('; ') || 'none'],
  ]);
}

/** @param {Move} move */
function movePlan(move) {
  const peak =
    move.raw_bytes_peak === move.raw_bytes_after ? '' : `up to ${bytes(move.raw_bytes_peak)} while the data is hot, `;
  return facts([
    ['Moves', list(move.volumes)],
    ['From', move.from],
    ['To', move.to],
    ['Data', `at most ${bytes(move.bytes_max)}, and ${bytes(move.bytes_free)} are free there`],
    move.cold_bytes_free != null && ['Cold tier', `${bytes(move.cold_bytes_free)} are free`],
    ['Time', `at most ${duration((1000 * move.bytes_max) / (move.bytes_per_second || Infinity))} at ${speed(move)}`],
    move.raw_bytes_before != null && [
      'Space',
      `${bytes(move.raw_bytes_before)} now, ${peak}${bytes(move.raw_bytes_after)} afterwards`,
    ],
    [
      'Survives',
      `the loss of ${count(move.failures_survived_before, 'node')} now, of ${move.failures_survived_after} afterwards`,
    ],
  ]);
}

/** @param {PolicyPlan} plan */
export function policyPlan({ moves, durability, expiring_snapshots: snapshots }) {
  const all = [moves ?? []].flat();
  const fate = snapshots[0]?.is_spared
    ? 'stay as long as the present schedule would keep them'
    : 'are DELETED by the new schedule';
  return [
    all.map(movePlan),
    facts([
      !all.length && ['Moves', 'none: the change applies at once'],
      durability != null && ['Durability', durability],
      snapshots.length > 0 && ['Snapshots', `${snapshots.length} ${fate}: ${list(snapshots.map(({ name }) => name))}`],
    ]),
  ];
}
