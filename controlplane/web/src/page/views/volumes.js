// The list of volumes. The node searches and sorts it, and sends one page.

import { button } from '../actions/dialog.js';
import { newName, policyChoice, wholeNumber } from '../actions/fields.js';
import { bytes, list } from '../format.js';
import { pages, search, select, table } from '../lists.js';
import { badge, link, section, title } from '../widgets.js';
import { guestLinks } from './guests.js';

/** @param {Volume} volume */
export const policyName = ({ policy, policy_is_label }) => (policy_is_label ? `${policy} (label)` : policy);

const create = () =>
  button('create_volume', 'Create volume', async () => ({
    title: 'Create a volume',
    fields: [
      newName(),
      { name: 'size', label: 'Size', hint: '100GiB', isRequired: true },
      await policyChoice(),
      {
        name: 'replica_count',
        label: 'Replicas',
        flag: '--replica-count',
        hint: 'as the policy says',
        parse: wholeNumber,
      },
    ],
    command: ({ name, size }) => ['volume', 'create', '--name', name, '--size', size],
    verb: 'Create',
    done: ({ name }) => `Volume ${name} is created.`,
  }));

/** @returns {View} */
export function volumes() {
  const query = { search: '', order: 'state', offset: 0 };
  const orders = { state: 'Problems first, then by name', size: 'Largest first', used: 'Most used space first' };
  return {
    head: title('Volumes', search(query), select(query, 'order', 'Order', orders), create()),
    sources: { volumes: query },
    render: ({ volumes }) =>
      volumes &&
      section(
        table(
          'Volumes',
          volumes.rows,
          [
            ['Name', (row) => link('volume', row.name), 'long'],
            ['State', (row) => badge(row.state)],
            ['Size', (row) => bytes(row.size_bytes), 'number'],
            ['Used', (row) => bytes(row.used_bytes), 'number'],
            ['Replicas', (row) => row.replica_count, 'number'],
            ['Policy', policyName],
            ['Guests', guestLinks, 'long'],
            ['Open at', (row) => list(row.attached), 'long'],
          ],
          query.search ? 'No volume has this text in its name.' : 'There are no volumes.',
        ),
        pages(volumes, query),
      ),
  };
}
