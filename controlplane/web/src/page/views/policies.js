// Policies with their limits and their schedules of snapshots, and the button that gives data another policy.

import { button, deleteButton } from '../actions/dialog.js';
import {
  checkbox,
  countLimit,
  flagOf,
  milliseconds,
  names,
  newName,
  policyChoice,
  sizeLimit,
  wholeNumber,
} from '../actions/fields.js';
import { policyPlan } from '../actions/plans.js';
import { isTenant } from '../api.js';
import { bytes, interval, list, rate } from '../format.js';
import { table } from '../lists.js';
import { badge, facts, section, title } from '../widgets.js';

/** @param {Limits | null} limits */
export const describeLimits = (limits) =>
  list([
    limits?.iops_max != null && `at most ${rate(limits.iops_max)} operations/s`,
    limits?.bytes_per_second_max != null && `at most ${bytes(limits.bytes_per_second_max)}/s`,
    limits?.iops_min != null && `at least ${rate(limits.iops_min)} operations/s`,
  ]);

/** @param {Limits | null} [limits] */
export const limitFields = (limits) => [
  countLimit('iops_max', 'Most operations per second', limits?.iops_max),
  sizeLimit('rate_max', 'Most data per second', limits?.bytes_per_second_max),
  countLimit('iops_min', 'Reserved operations per second', limits?.iops_min),
];

/** @param {Policy} policy */
export const describeSchedule = (policy) =>
  list(policy.snapshots.map(({ every_ms, keep }) => `every ${interval(every_ms)} (keeps ${keep})`));

/** @param {string} text */
const parseSchedule = (text) =>
  names(text === 'off' ? '' : text).map((rule) => {
    const [, period, keep] = rule.match(/^([^:]+):(\d+)$/) ?? [];
    if (!period) throw new Error('is not a list of PERIOD:COUNT, such as 1h:24,1d:7, or the word off');
    return { every_ms: milliseconds(period), keep: wholeNumber(keep) };
  });

/** @type {(policy?: Policy) => Field[]} */
function fields(policy) {
  /** @type {(name: keyof Policy, label: string, ...options: string[]) => Field} */
  const choice = (name, label, ...options) => ({
    name,
    label,
    options,
    flag: flagOf(name),
    present: `${policy?.[name] ?? options[0]}`,
  });
  const schedule = policy?.snapshots.map(({ every_ms, keep }) => `${interval(every_ms)}:${keep}`).join(',');
  const rare = [
    ...limitFields(policy?.limits),
    choice('priority', 'Priority', 'normal', 'low', 'high'),
    choice('durability', 'Durability', 'on-flush', 'every-write'),
    choice('failure_domain', 'Failure domain', 'configured', 'node'),
    choice('locality', 'Locality', ...(policy ? [] : ['default']), 'any', 'home', 'auto'),
    choice('erasure', 'Code of cold data', 'none', '2+1', '4+1', '2+2', '4+2'),
    choice('cold_media', 'Disks for cold data', 'any', 'hdd'),
    {
      name: 'cold_after_ms',
      label: 'Cold after',
      flag: '--cold-after',
      hint: '1h',
      present: policy?.cold_after_ms ? interval(policy.cold_after_ms) : '',
      parse: milliseconds,
    },
    { ...checkbox('encrypted', 'Only on encrypted disks', '--encrypted'), present: `${policy?.encrypted ?? false}` },
  ];
  return [
    {
      name: 'replica_count',
      label: 'Replicas',
      flag: '--replica-count',
      hint: "the node's default",
      present: `${policy?.replica_count ?? ''}`,
      parse: wholeNumber,
    },
    choice('media', 'Disks', 'any', 'ssd', 'hdd'),
    choice('compression', 'Compression', 'none', 'lz4', 'zstd'),
    {
      name: 'snapshots',
      label: 'Snapshots, such as 1h:24,1d:7',
      flag: '--snapshots',
      present: schedule || 'off',
      isRequired: true,
      parse: parseSchedule,
    },
    ...rare.map((field) => ({ ...field, isRare: true })),
  ];
}

/** @type {(noun: 'volume' | 'bucket' | 'fs', stored: Stored) => Content} */
export const changePolicy = (noun, { name, policy }) =>
  button(noun === 'volume' ? 'set_policy' : 'set_store_policy', 'Change policy', async () => {
    const related = {
      volume: 'Also for the volumes that share its data',
      bucket: 'Also for the other buckets of its store',
      fs: '',
    }[noun];
    return {
      title: `Change the policy of ${name}`,
      text:
        noun === 'volume' ? "The policy's values replace the volume's own replicas, durability and limits." : undefined,
      fields: [
        await policyChoice(policy),
        ...(related ? [checkbox('related', related, '--related')] : []),
        checkbox('lower_protection', 'Also if it loses replicas or its encryption', '--lower-protection'),
      ],
      given: { name, ...(noun === 'fs' && { is_file_system: true }) },
      command: () => [noun, 'set', name],
      /** @param {PolicyPlan & { limits?: Limits | null }} answer */
      plan: (answer) => [
        policyPlan(answer),
        noun === 'volume' && facts([['Limits afterwards', describeLimits(answer.limits ?? null) ?? 'none']]),
      ],
      done: `The policy of ${name} is changed.`,
    };
  });

const create = () =>
  button('create_policy', 'Create policy', () => ({
    title: 'Create a policy',
    fields: [newName(), ...fields()],
    command: ({ name }) => ['policy', 'create', name],
    verb: 'Create',
    done: ({ name }) => `Policy ${name} is created.`,
  }));

/** @param {Policy} policy */
function buttons(policy) {
  const { name } = policy;
  return [
    button('change_policy', ['Change', name], () => ({
      title: `Change policy ${name}`,
      text: 'The volumes that follow it change too.',
      fields: fields(policy),
      given: { name },
      command: () => ['policy', 'set', name],
      plan: policyPlan,
      done: `Policy ${name} is changed.`,
    })),
    !policy.built_in &&
      deleteButton('delete_policy', { noun: 'policy', name, command: 'policy', text: 'No volume may follow it.' }),
  ];
}

/** @param {Policy} policy */
const options = (policy) =>
  list([
    policy.erasure && `cold data as ${policy.erasure}`,
    policy.cold_media && `cold data on ${policy.cold_media}`,
    policy.compression !== 'none' && policy.compression,
    policy.encrypted && 'encrypted',
    policy.durability !== 'on-flush' && policy.durability,
    policy.locality === 'home' && 'home',
    policy.priority !== 'normal' && `${policy.priority} priority`,
    describeLimits(policy.limits),
  ]);

/** @returns {View} */
export const policies = () => ({
  head: title('Policies', create()),
  sources: { policies: {} },
  render: ({ policies }) =>
    policies &&
    section(
      table('Policies', policies, [
        ['Name', (row) => [row.name, ' ', row.built_in && badge('built in', 'info')], 'long'],
        ['Replicas', (row) => row.replica_count ?? 'default'],
        ['Disks', (row) => row.media],
        ['Snapshots', describeSchedule, 'long'],
        ['Options', options, 'long'],
        ['Volumes', (row) => (isTenant() ? null : rate(row.volumes)), 'number'],
        ['Object stores and file systems', (row) => (isTenant() ? null : rate(row.stores)), 'number'],
        ['Actions', buttons, 'actions'],
      ]),
    ),
});
