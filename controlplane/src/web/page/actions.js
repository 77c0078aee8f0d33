// The buttons that change the cluster, and their dialog. A change with a dry run shows that first.

import { get, post, session } from './api.js';
import { bytes, count, duration, facts, failure, h, note, show } from './widgets.js';

const dialog = document.querySelector('dialog');
const DONE_SHOWN_MS = 6000;
let doneTimer;

function announce(text) {
  const done = document.getElementById('done');
  done.textContent = text;
  clearTimeout(doneTimer);
  doneTimer = setTimeout(() => done.replaceChildren(), DONE_SHOWN_MS);
  dispatchEvent(new Event('changed'));
}

/**
 * Asks, and makes the change.
 * - `request` makes the action from the values of the fields.
 * - `plan` shows the answer of a dry run. Without it, there is none.
 */
function ask({ title, text, fields = [], verb, isDangerous, request, plan, done, then }) {
  const [result, submit] = [h('div', { role: 'status' }), h('button', { class: `main ${isDangerous ? 'error' : ''}` }, verb)];
  const cancel = h('button', { type: 'button', autofocus: !fields.length, onclick: () => dialog.close() }, 'Cancel');
  const form = h('form', {}, h('h2', { id: 'question' }, title), text && h('p', {}, text),
    fields.map(([label, input]) => h('label', {}, label, input)), result, h('div', { class: 'bar' }, cancel, submit));
  const action = () => request(Object.fromEntries(new FormData(form)));
  let trials = 0;
  const tryOut = async () => {
    const trial = ++trials;
    submit.disabled = true;
    show(result, note('Dry run…'));
    const answer = await post({ ...action(), dry_run: true }).catch((error) => ({ error }));
    if (trial !== trials) return;
    show(result, answer.error ? failure(answer.error) : plan(answer));
    submit.disabled = Boolean(answer.error || answer.refusal);
  };
  form.onsubmit = async (event) => {
    event.preventDefault();
    submit.disabled = true;
    try {
      const answer = await post({ ...action(), ...(plan && { dry_run: false }) });
      if (form.isConnected) dialog.close();
      then?.();
      announce(done(answer));
    } catch (error) {
      // The user may have closed the dialog meanwhile.
      if (dialog.open && form.isConnected) show(result, failure(error));
      else announce(`${title}: ${error.message}`);
    }
    submit.disabled = false;
  };
  dialog.replaceChildren(form);
  dialog.showModal();
  if (plan) {
    form.onchange = tryOut;
    tryOut();
  }
}

const button = (label, onclick, { role, name } = {}) =>
  session.may_change && (!role || session.role === role) && h('button', { onclick, 'aria-label': name }, label);
const input = (name, attributes) => h('input', { name, required: true, autocomplete: 'off', spellcheck: 'false', ...attributes });

async function policies(chosen) {
  // A cluster whose upgrade is unfinished has no list.
  const all = await get('policies').catch(() => [{ name: chosen }]);
  return h('select', { name: 'policy' }, all.map(({ name }) => h('option', { selected: name === chosen }, name)));
}

const speed = (plan) => `${bytes(plan.bytes_per_second)}/s (${plan.rate_is_measured ? 'measured' : 'assumed'})`;

function nodePlan(plan) {
  const keepers = plan.keeper_moves ? `, ${count(plan.keeper_moves, 'keeper')}` : '';
  const risks = [
    plan.groups_stopped && `the I/O of ${count(plan.groups_stopped, 'group')} stops while the node is down`,
    plan.groups_at_risk && `one more failure stops the I/O of ${count(plan.groups_at_risk, 'group')}`,
    plan.replicas_without_room && `${count(plan.replicas_without_room, 'replica')} (${bytes(plan.bytes_without_room)}) find no room`,
    plan.misplaced && `${plan.misplaced} replicas or keepers move to other media than their policy names`,
  ];
  return [
    facts([
      ['Groups', `replica of ${plan.groups}, primary of ${plan.primary_groups}${plan.keeper_groups ? `, keeper of ${plan.keeper_groups}` : ''}`],
      ['Moves', plan.moves || keepers ? `${count(plan.moves, 'replica')}${keepers}, ${bytes(plan.bytes_to_move)}, about ${duration(plan.move_ms)} at ${speed(plan)}` : 'none'],
      plan.fullest_node && ['Fullest store', `${plan.fullest_percent} % at ${plan.fullest_node}`],
      ['Risk', risks.filter(Boolean).join('; ') || 'none'],
      ['Result', plan.refusal ? 'would be refused' : 'would be accepted'],
    ]),
    plan.refusal && failure(plan.refusal),
  ];
}

function expiring(snapshots) {
  if (!snapshots.length) return null;
  const fate = snapshots[0].is_spared ? 'stay as long as the present schedule would keep them' : 'are DELETED by the new schedule';
  const names = snapshots.slice(0, 10).map(({ name }) => name).join(', ');
  return ['Snapshots', `${snapshots.length} ${fate}: ${names}${snapshots.length > 10 ? ', …' : ''}`];
}

function policyPlan({ moves, durability, expiring_snapshots }) {
  const snapshots = expiring(expiring_snapshots);
  if (!moves) return facts([['Durability', durability], ['Moves', 'none: the change applies at once'], snapshots]);
  const peak = moves.raw_bytes_peak === moves.raw_bytes_after ? '' : `up to ${bytes(moves.raw_bytes_peak)} while the data is hot, `;
  return facts([
    ['Moves', moves.volumes.join(', ')],
    ['From', moves.from],
    ['To', moves.to],
    ['Data', `at most ${bytes(moves.bytes_max)}, and ${bytes(moves.bytes_free)} are free there`],
    moves.cold_bytes_free != null && ['Cold tier', `${bytes(moves.cold_bytes_free)} are free`],
    ['Time', `at most ${duration((1000 * moves.bytes_max) / (moves.bytes_per_second || Infinity))} at ${speed(moves)}`],
    moves.raw_bytes_before != null && ['Space', `${bytes(moves.raw_bytes_before)} now, ${peak}${bytes(moves.raw_bytes_after)} afterwards`],
    ['Survives', `the loss of ${count(moves.failures_survived_before, 'node')} now, of ${moves.failures_survived_after} afterwards`],
    ['Durability', durability],
    snapshots,
  ]);
}

export const createVolume = () => button('Create volume', async () => ask({
  title: 'Create a volume',
  fields: [
    ['Name', input('name')],
    ['Size', input('size', { placeholder: '100GiB' })],
    ['Policy', await policies('default')],
    ['Replicas', input('replicas', { type: 'number', min: 1, max: 5, required: false, placeholder: 'as the policy says' })],
  ],
  verb: 'Create',
  request: ({ name, size, policy, replicas }) =>
    ({ action: 'create_volume', name: name.trim(), size: size.trim(), policy, replica_count: Number(replicas) || null }),
  done: (volume) => `Volume ${volume.name} is created.`,
}));

export const volumeButtons = ({ name, policy, size_bytes }) => [
  button('Take snapshot', () => ask({
    title: `Take a snapshot of ${name}`,
    fields: [['Name', input('own')]],
    verb: 'Take snapshot',
    request: ({ own }) => ({ action: 'create_snapshot', name: `${name}@${own.trim()}` }),
    done: ({ created }) => `Snapshot ${created} is taken.`,
  })),
  button('Grow', () => ask({
    title: `Grow ${name}`,
    text: `It has ${bytes(size_bytes)} now.`,
    fields: [['New size', input('size', { placeholder: '200GiB' })]],
    verb: 'Grow',
    request: ({ size }) => ({ action: 'grow_volume', name, size: size.trim() }),
    done: (volume) => `Volume ${name} has ${bytes(volume.size_bytes)}.`,
  })),
  button('Change policy', async () => ask({
    title: `Change the policy of ${name}`,
    fields: [['Policy', await policies(policy)]],
    verb: 'Change policy',
    request: ({ policy }) => ({ action: 'set_policy', name, policy }),
    plan: policyPlan,
    done: (volume) => `Volume ${name} has the policy ${volume.policy}.`,
  }), { role: 'operator' }),
  button('Delete', () => ask({
    title: `Delete volume ${name}?`,
    text: 'Its data and its scheduled snapshots are lost for good.',
    verb: 'Delete volume',
    isDangerous: true,
    request: () => ({ action: 'delete_volume', name }),
    done: () => `Volume ${name} is deleted.`,
    then: () => location.assign('#volumes'),
  })),
];

export const deleteSnapshot = (name) => button('Delete', () => ask({
  title: `Delete snapshot ${name}?`,
  text: 'Its content is lost for good.',
  verb: 'Delete snapshot',
  isDangerous: true,
  request: () => ({ action: 'delete_snapshot', name }),
  done: () => `Snapshot ${name} is deleted.`,
}), { name: `Delete ${name}` });

export function nodeButtons({ name: node, maintenance, leaving }) {
  const [first, second] = [maintenance ? 'End maintenance' : 'Start maintenance', leaving ? 'Cancel removal' : 'Remove'];
  return [
    button(first, () => ask({
      title: `${first} of ${node}?`,
      verb: first,
      request: () => ({ action: 'set_maintenance', node, on: !maintenance }),
      plan: nodePlan,
      done: () => `Node ${node} is ${maintenance ? 'no longer ' : ''}in maintenance.`,
    }), { role: 'operator', name: `${first}: ${node}` }),
    button(second, () => ask({
      title: leaving ? `Cancel the removal of ${node}?` : `Remove node ${node}?`,
      verb: leaving ? second : 'Remove node',
      isDangerous: !leaving,
      request: () => ({ action: 'remove_node', node, cancel: leaving, dry_run: false }),
      plan: !leaving && nodePlan,
      done: () => `Node ${node} ${leaving ? 'stays' : 'is leaving'}.`,
    }), { role: 'operator', name: `${second}: ${node}` }),
  ];
}

export const cancelTask = ({ id, object }) => button('Cancel', () => ask({
  title: `Cancel task ${id} of ${object}?`,
  text: 'A move turns back. An import deletes a volume that it has created.',
  verb: 'Cancel task',
  isDangerous: true,
  request: () => ({ action: 'cancel_task', id }),
  done: ({ outcome, remedy }) => `Task ${id} is cancelled: ${remedy ?? outcome}.`,
}), { name: `Cancel ${id}` });
