// The nodes as a drawing and as a list, and the view of one node.

import { button } from '../actions/dialog.js';
import { milliseconds } from '../actions/fields.js';
import { nodePlan } from '../actions/plans.js';
import { may, session } from '../api.js';
import { bytes, list, percent, rate, shell, time } from '../format.js';
import { pages, search, selected, table } from '../lists.js';
import { hostState, racks, storeState } from '../pictures/racks.js';
import { badge, byId, columns, copyable, facts, h, heading, link, meter, note, section, title } from '../widgets.js';
import { disks } from './disks.js';

const MARKS = /** @type {const} */ (['leader', 'voter', 'maintenance', 'leaving', 'fenced', 'isolated']);

/** @param {Host} host */
const marks = (host) => [host.state, ...MARKS.filter((mark) => host[mark])].map((mark) => [' ', badge(mark)]);
/** @param {Host} host */
const isWell = (host) => hostState(host) === 'up' && host.stores.every((store) => storeState(store) === 'ok');

/** @param {Host} host */
function disksOk({ stores, used_bytes }) {
  if (used_bytes == null) return `? of ${stores.length}`;
  const ok = stores.filter((store) => storeState(store) === 'ok').length;
  const text = `${ok} of ${stores.length}`;
  return ok < stores.length ? badge(text, 'warning') : text;
}

/** @type {(status: Status) => Host[]} */
function withFailingDisks({ nodes, findings }) {
  const failing = new Set(findings.filter(({ code }) => code === 'DISK_FAILING').map(({ object }) => object));
  return nodes.map((host) => ({
    ...host,
    stores: host.stores.map((store) => ({
      ...store,
      isFailing: failing.has(`device ${store.device} of node ${host.name}`),
    })),
  }));
}

const addNode = () =>
  button('create_token', 'Add node', () => ({
    title: 'Add a node',
    text: 'A token admits one node. You get the command to run on the new host.',
    fields: [{ name: 'expires_ms', label: 'Valid for', value: '1h', flag: '--expires', parse: milliseconds }],
    command: () => ['token', 'create'],
    verb: 'Create token',
    done: 'The token is created',
    /** @param {{ token: string, expires_unix_ms: number }} answer */
    result: ({ token, expires_unix_ms }) =>
      copyable(
        `Replace DEVICE, and run this on the new host before ${time(expires_unix_ms)}`,
        `${shell(['echo', token])} | xsan-cli join - --devices DEVICE`,
      ),
  }));

/** @param {Host} host */
function buttons({ name: node, maintenance, leaving }) {
  const change = maintenance ? 'End maintenance' : 'Start maintenance';
  return [
    button('set_maintenance', [change, node], () => ({
      title: `${change} of ${node}?`,
      given: { node, on: !maintenance },
      command: () => ['node', 'maintenance', node, maintenance ? 'off' : 'on'],
      plan: nodePlan,
      done: `Node ${node} is ${maintenance ? 'no longer ' : ''}in maintenance.`,
    })),
    button('remove_node', [leaving ? 'Cancel removal' : 'Remove', node], () => ({
      title: leaving ? `Cancel the removal of ${node}?` : `Remove and erase node ${node}?`,
      given: { node, cancel: leaving },
      command: () => ['node', 'remove', node, ...(leaving ? ['--cancel'] : [])],
      isDangerous: !leaving,
      plan: leaving ? undefined : nodePlan,
      done: `Node ${node} ${leaving ? 'stays' : 'is leaving'}.`,
    })),
  ];
}

/** The room within a section, which has the same padding as the view. */
const drawingWidth = () => byId('view').clientWidth - 4 * parseFloat(getComputedStyle(byId('view')).paddingLeft);

/** @returns {View} */
export function nodes() {
  const query = { search: '', offset: 0 };
  return {
    head: title('Nodes', search(query), addNode()),
    sources: { links: {} },
    render({ status, links = [] }) {
      if (!status) return null;
      const hosts = withFailingDisks(status);
      const ordered = hosts.toSorted((a, b) => Number(isWell(a)) - Number(isWell(b)));
      const page = selected(ordered, query, (host) => `${host.name} ${host.address} ${host.failure_domain}`);
      return [
        !query.search && section(racks(hosts, links, drawingWidth())),
        section(
          table(
            'Nodes',
            page.rows,
            [
              ['Name', (host) => link('node', host.name), 'long'],
              ['State', marks, 'long'],
              ['Address', (host) => host.address],
              ['Disks ok', disksOk],
              [
                'Used',
                (host) => [
                  `${bytes(host.used_bytes)} of ${bytes(host.capacity_bytes)}`,
                  meter((host.used_bytes ?? 0) / host.capacity_bytes, 'Used'),
                ],
              ],
              ['Actions', buttons, 'actions'],
            ],
            'No node has this text in its name, address or failure domain.',
          ),
          pages(page, query),
        ),
      ];
    },
  };
}

/** @type {(numaNodes: NumaNode[], load?: HostLoad) => Content} */
function coreTables(numaNodes, load) {
  const measured = load?.shards ?? [];
  // Nodes of earlier releases report only their load.
  const groups = numaNodes.length ? numaNodes : [{ title: 'Cores', shards: [] }];
  return groups.map((group) => {
    const notesOf = new Map(group.shards.map(({ shard, notes }) => [shard, notes.join('; ')]));
    const shards = measured.filter(({ shard }) => !numaNodes.length || notesOf.has(shard));
    return [
      h('h3', {}, group.title),
      group.shards.length || !numaNodes.length
        ? table(group.title, shards, [
            ['Shard', (shard) => `shard ${shard.shard}`],
            ['Core', (shard) => shard.core],
            ['Busy', (shard) => [percent(shard.busy_share), meter(shard.busy_share, 'Busy')]],
            ['Waits for the core', (shard) => percent(shard.wait_share), 'number'],
            ['Serves', (shard) => notesOf.get(shard.shard)],
          ])
        : note('It has no shard.'),
    ];
  });
}

/** @type {(host: Host, numaNodes: NumaNode[], load?: HostLoad) => HTMLElement} */
function details(host, numaNodes, load) {
  /** @param {Traffic} traffic */
  const flow = (traffic) => `${rate(traffic.per_second)}/s, ${bytes(traffic.bytes_per_second)}/s`;
  const roles = {
    primary: host.primary_groups,
    replica: host.member_groups,
    learner: host.learner_groups,
    keeper: host.keeper_groups,
  };
  return section(
    heading('Host'),
    columns(
      facts([
        ['Address', host.address],
        !['', 'default'].includes(host.failure_domain) && ['Failure domain', host.failure_domain],
        [
          'Groups',
          list(Object.entries(roles).map(([role, groups]) => groups > 0 && `${role} of ${groups}`)) ??
            (host.state === 'up' ? 'none' : 'none use it while it is down'),
        ],
        ['Release', host.release || '?'],
        load && ['Its clients', `read ${flow(load.reads)}; write ${flow(load.writes)}`],
      ]),
      h('div', {}, coreTables(numaNodes, load)),
    ),
  );
}

/** @type {(name: string) => View} */
export const node = (name) => ({
  sources: {
    devices: { name },
    cores: { name },
    load: {},
    ...(may('add_device') && name === session.node && { unused_disks: {} }),
  },
  render({ status, devices, cores, load, unused_disks }) {
    const host = status?.nodes.find((host) => host.name === name);
    if (!host) return status && note(`The cluster has no node ${name}.`);
    return [
      title([name, marks(host)], buttons(host)),
      disks(host, devices, unused_disks),
      details(
        host,
        cores ?? [],
        load?.load.nodes.find((row) => row.node === name),
      ),
    ];
  },
});
