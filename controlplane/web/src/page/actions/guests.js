// The buttons and dialogs of guests, and of their hosts. Starts and moves are orders; the views show their progress.

import { continueAt, may, session } from '../api.js';
import { count, list, time } from '../format.js';
import { table } from '../lists.js';
import { facts, h, hashOf, note } from '../widgets.js';
import { button } from './dialog.js';
import { checkbox, nameList } from './fields.js';

/** @type {Field} */
const TRANSPORT = {
  name: 'transport',
  label: 'libvirtd connects by',
  flag: '--transport',
  options: ['ssh', 'tls', 'tcp'],
  value: 'ssh',
};

/** @param {Guest} guest */
export const isActive = ({ state }) => state === 'running' || state === 'paused';
/**
 * A dialog keeps to its guest, also if another one takes the name.
 * @param {Guest} guest
 */
const identify = ({ vm, record }) => ({ guest: record?.uuid ?? vm });

/** @type {(name: string, automatic: string, hosts: Host[]) => Field} */
const hostChoice = (name, automatic, hosts) => ({
  name,
  label: 'Host',
  options: [automatic, ...hosts.filter(({ state }) => state === 'up').map((host) => host.name)],
  flag: (text) => (text === automatic ? [] : [`--${name}`, text]),
  parse: (text) => (text === automatic ? '' : text),
});

/** @param {{ moves: GuestMove[] }} plan */
const movePlan = ({ moves }) =>
  table(
    'Moves',
    moves,
    [
      ['Guest', (move) => move.vm, 'long'],
      ['From', (move) => move.from],
      ['To', (move) => (move.problem ? `stays: ${move.problem}` : move.to), 'long'],
    ],
    'No guest has to move.',
  );

/** @param {{ moves: GuestMove[] }} answer */
function describeMoves({ moves }) {
  const staying = list(moves.map((move) => move.problem && move.vm));
  const ordered = list(moves.map((move) => !move.problem && `${move.vm} to ${move.to}`));
  return `${ordered ? `Moving ${ordered}.` : 'No guest moves.'}${staying ? ` Not moved: ${staying}.` : ''}`;
}

/** @type {(guest: Guest, record: GuestRecord) => Content} */
const protect = (guest, { priority, apart_from }) =>
  button('protect_guest', [guest.protected ? 'Change protection' : 'Protect', guest.vm], () => ({
    title: guest.protected ? `Change the protection of ${guest.vm}` : `Protect ${guest.vm}`,
    text: 'It restarts on another host when its own dies, and pauses while its node has no lease. This replaces its autostart.',
    fields: [
      { name: 'priority', label: 'Priority', flag: '--priority', options: ['high', 'normal', 'low'], value: priority },
      { ...nameList('apart_from', 'Apart from', '--apart-from', 'db-2, db-3'), value: apart_from.join(', ') },
    ],
    given: identify(guest),
    command: () => ['vm', 'protect', guest.vm],
    done: `Guest ${guest.vm} is protected.`,
  }));

/** @param {Guest} guest */
const unprotect = (guest) =>
  button('unprotect_guest', ['Unprotect', guest.vm], () => ({
    title: `End the protection of ${guest.vm}?`,
    text: guest.node
      ? 'It no longer restarts on another host. Its autostart stays off.'
      : 'It has no host, so its definition is lost for good. Its volumes stay.',
    given: identify(guest),
    command: () => ['vm', 'unprotect', guest.vm],
    isDangerous: true,
    done: `Guest ${guest.vm} is no longer protected.`,
  }));

/** @type {(guest: Guest, hosts: Host[]) => Content} */
function start(guest, hosts) {
  const mayStillRun = guest.protected && hosts.some(({ name, state }) => name === guest.node && state !== 'up');
  return button('start_guest', ['Start', guest.vm], () => ({
    title: `Start ${guest.vm}`,
    text: mayStillRun
      ? `Node ${guest.node} is down. If its host still runs this guest, a forced start makes two with the same address.`
      : undefined,
    fields: [
      ...(guest.protected ? [hostChoice('on', 'its own, or else the best', hosts)] : []),
      ...(mayStillRun ? [checkbox('force', `Force: the host of ${guest.node} is off`, '--force')] : []),
    ],
    given: identify(guest),
    command: () => ['vm', 'start', guest.vm],
    isDangerous: mayStillRun,
    done: ({ node }) => `Starting ${guest.vm} at ${node}.`,
  }));
}

/** @type {(guest: Guest, hosts: Host[]) => Content} */
function move(guest, hosts) {
  const others = hosts.filter(({ name }) => name !== guest.node);
  return button('move_guest', ['Move', guest.vm], () => ({
    title: `Move ${guest.vm}`,
    text: 'This is a live migration. With tcp, its memory travels unencrypted.',
    fields: [hostChoice('to', 'the best one', others), TRANSPORT],
    given: identify(guest),
    command: () => ['vm', 'move', guest.vm],
    plan: movePlan,
    done: describeMoves,
  }));
}

/** @type {(guest: Guest, hosts: Host[]) => Content} */
export const guestButtons = (guest, hosts) =>
  guest.record && [
    isActive(guest) ? !guest.record.moving_to && move(guest, hosts) : start(guest, hosts),
    protect(guest, guest.record),
    guest.protected && unprotect(guest),
  ];

/** @param {GuestSnapshotTaken} answer */
const snapshotResult = ({ snapshots, not_frozen, left_out }) =>
  facts([
    ['Snapshots', list(snapshots.map(({ name }) => name))],
    ['Content', not_frozen ? `as after a power failure, because nothing was frozen: ${not_frozen}` : 'consistent'],
    left_out.length > 0 && ['Missing', `${list(left_out)}: this data is not on volumes`],
  ]);

/**
 * Only the node on a guest's host can freeze it.
 * @type {(guest: Guest, hosts: Host[]) => Content}
 */
export function takeSnapshot(guest, hosts) {
  if (guest.node !== session.node) {
    const { page, state } = hosts.find(({ name }) => name === guest.node) ?? {};
    if (!may('snapshot_guest')) return null;
    if (state !== 'up' || !page?.startsWith('https://')) return note("A new one needs the page of the guest's node.");
    const onclick = () => continueAt(page, hashOf('guest', guest.vm));
    return h('button', { onclick }, `Take one on the page of ${guest.node}`);
  }
  return button('snapshot_guest', 'Take snapshot', () => ({
    title: `Take a snapshot of ${guest.vm}`,
    text: 'It has all writable disks at one point in time, and no memory. The guest agent freezes the file systems.',
    fields: [{ name: 'name', label: 'Name', isRequired: true }],
    given: identify(guest),
    command: ({ name }) => ['vm', 'snapshot', guest.vm, name],
    done: `The snapshot of ${guest.vm} is taken`,
    result: snapshotResult,
  }));
}

/** @type {(guest: Guest, snapshot: GuestSnapshot) => Content} */
export const rollBack = (guest, { name, parts, created_unix_ms }) =>
  guest.record &&
  button('roll_back_guest', ['Roll back', name], () => ({
    title: `Roll ${guest.vm} back to ${name}?`,
    text: `Its disks lose all writes since ${time(created_unix_ms)}. It must be shut off. Its definition stays.`,
    given: { ...identify(guest), snapshot: parts[0] },
    command: () => ['vm', 'rollback', guest.vm, name],
    isDangerous: true,
    /** @param {{ snapshots: string[], left_out: string[] }} plan */
    plan: ({ snapshots, left_out }) =>
      facts([['Snapshots', snapshots.join(', ')], left_out.length > 0 && ['Unchanged', left_out.join('; ')]]),
    done: `Guest ${guest.vm} is rolled back.`,
  }));

/** @type {(node: string, back: boolean) => Content} */
const evacuate = (node, back) =>
  button('evacuate_node', [back ? 'Bring back' : 'Evacuate', node], () => ({
    title: back ? `Bring the guests of ${node} back?` : `Evacuate ${node}?`,
    text: 'These are live migrations. With tcp, the memory of the guests travels unencrypted.',
    fields: [TRANSPORT, checkbox('force', 'Move the others if some cannot move', '--force')],
    given: { node, back },
    command: () => ['node', 'evacuate', node, ...(back ? ['--back'] : [])],
    plan: movePlan,
    done: describeMoves,
  }));

/** @param {GuestHost} host */
export const hostButtons = ({ node, running, evacuated }) => [
  running > 0 && evacuate(node, false),
  evacuated > 0 && evacuate(node, true),
];

export const shutDown = () =>
  button('shut_down_cluster', 'Shut down cluster', () => ({
    title: 'Shut down the whole cluster?',
    text: 'All guests shut down, and then all nodes stop, and this page with them. Start the nodes on their hosts; the guests then return.',
    command: () => ['cluster', 'shutdown'],
    isDangerous: true,
    /** @param {{ guests: string[] }} plan */
    plan: ({ guests }) => facts([['Running guests', list(guests) ?? 'none']]),
    done: ({ guests }) => `Shutting down ${count(guests.length, 'guest')}, and then all nodes.`,
  }));
