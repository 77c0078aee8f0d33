// The newest records of changes and refusals.

import { time } from '../format.js';
import { pages, search, select, selected, silentNodes, table } from '../lists.js';
import { badge, h, note, section, title } from '../widgets.js';

/**
 * The texts in quotes come from the user, so they do not count.
 * @param {AuditRecord} record
 */
const isDryRun = ({ request }) => /\bdry_run: true/.test(request.replace(/"(\\.|[^"\\])*"?/g, ''));

/** @returns {View} */
export function audit() {
  const query = { search: '', offset: 0, result: 'any' };
  return {
    head: title(
      'Audit',
      search(query),
      select(query, 'result', 'Result', {
        any: 'All results',
        done: 'Only successful',
        failed: 'Only refused or failed',
      }),
    ),
    sources: { audit: {} },
    render({ audit }) {
      if (!audit) return null;
      const records = audit.records.filter(({ result }) =>
        ['any', result === 'ok' ? 'done' : 'failed'].includes(query.result),
      );
      const page = selected(records.toReversed(), query, (row) =>
        [row.who, row.from, row.call, row.request, row.result].join(' '),
      );
      return section(
        table(
          'Audit',
          page.rows,
          [
            ['Time', (row) => time(row.unix_ms)],
            ['User', (row) => [row.who, note(row.from)]],
            ['Result', (row) => badge(row.result)],
            [
              'Call',
              (row) => [row.call, ' ', isDryRun(row) && badge('dry run', 'info'), note(h('code', {}, row.request))],
              'long wide',
            ],
          ],
          'None of the newest records matches.',
        ),
        pages(page, query),
        silentNodes(audit.silent_nodes),
      );
    },
  };
}
