// The hosts that use volumes through NVMe over TCP, and their exports.

import { button, deleteButton, openDialog, plainButton } from '../actions/dialog.js';
import { checkbox, nameList, newName } from '../actions/fields.js';
import { post } from '../api.js';
import { list } from '../format.js';
import { pages, search, selected, table } from '../lists.js';
import { copyable, h, heading, link, note, section, title } from '../widgets.js';

/** @param {{ command: string | null }} host */
const connection = ({ command }) =>
  command ? copyable('Run this on the host. Keep it secret.', command) : note('No node serves NVMe now.');

const add = () =>
  button('add_nvme_host', 'Add host', () => ({
    title: 'Add an NVMe host',
    fields: [
      newName(),
      { name: 'nqn', label: 'NQN', hint: 'from /etc/nvme/hostnqn', isRequired: true },
      nameList('networks', 'Only from networks', '--network', '10.0.0.0/24'),
      checkbox('mutual', 'The host authenticates the cluster too', '--mutual'),
    ],
    command: ({ name, nqn }) => ['nvme', 'host', 'add', name, '--nqn', nqn],
    done: 'The host is added',
    result: connection,
  }));

/** @param {NvmeHost} host */
const buttons = ({ name }) => [
  button('export_volume', ['Export', name], () => ({
    title: `Export a volume to ${name}`,
    fields: [
      { ...newName(), name: 'volume', label: 'Volume or snapshot' },
      checkbox('read_only', 'Read-only', '--read-only'),
    ],
    given: { host: name },
    command: ({ volume }) => ['nvme', 'export', volume, '--host', name],
    done: ({ volume }) => `${volume} is exported to ${name}.`,
  })),
  plainButton('show_nvme_host', ['Connect', name], async () =>
    openDialog(`Connect ${name}`, connection(await post({ action: 'show_nvme_host', name }))),
  ),
  deleteButton('delete_nvme_host', { noun: 'NVMe host', name, command: 'nvme host', text: 'It must have no exports.' }),
];

/** @param {NvmeExport} row */
const unexport = ({ volume, host }) =>
  button('unexport_volume', ['Unexport', `${volume} from ${host}`], () => ({
    title: `Take ${volume} from ${host}?`,
    text: 'The host loses the device at once. Unmount it there first.',
    given: { volume, host },
    command: () => ['nvme', 'unexport', volume, '--host', host],
    isDangerous: true,
    done: `${volume} is no longer exported to ${host}.`,
  }));

/** @returns {View} */
export function nvme() {
  const query = { search: '', offset: 0 };
  return {
    head: title('NVMe hosts', search(query), add()),
    sources: { nvme: {} },
    render({ nvme }) {
      if (!nvme) return null;
      const exports = selected(nvme.exports, query, (row) => `${row.volume} ${row.host}`);
      return [
        section(
          table(
            'Hosts',
            nvme.hosts.filter((host) => host.name.includes(query.search.trim())),
            [
              ['Name', (row) => row.name],
              ['NQN', (row) => h('code', {}, row.nqn), 'long'],
              ['Networks', (row) => list(row.networks) ?? 'any', 'long'],
              ['Served by', (row) => row.active ?? 'not connected'],
              ['Actions', buttons, 'actions'],
            ],
            query.search ? 'No host has this text in its name.' : 'There are no NVMe hosts.',
          ),
        ),
        section(
          heading('Exports'),
          table(
            'Exports',
            exports.rows,
            [
              ['Volume', (row) => link('volume', row.volume.split('@')[0], row.volume), 'long'],
              ['Host', (row) => [row.host, row.read_only && ', read-only']],
              ['Device on the host', (row) => h('code', {}, row.device), 'long'],
              ['Actions', unexport, 'actions'],
            ],
            query.search ? 'No export has this text.' : 'There are no exports.',
          ),
          pages(exports, query),
        ),
      ];
    },
  };
}
