// The long work that is in progress.

import { button } from '../actions/dialog.js';
import { pages, search, selected, table } from '../lists.js';
import { badge, meter, section, title } from '../widgets.js';

/** @param {Task} task */
const cancel = ({ id, object }) =>
  button('cancel_task', ['Cancel', id], () => ({
    title: `Cancel task ${id} of ${object}?`,
    text: 'A move turns back, and a leaving disk stays. An import deletes a volume that it has created.',
    given: { id },
    command: () => ['task', 'cancel', id],
    verb: 'Cancel task',
    isDangerous: true,
    done: ({ outcome, remedy }) => `Task ${id} is cancelled: ${remedy ?? outcome}.`,
  }));

/** @returns {View} */
export function tasks() {
  const query = { search: '', offset: 0 };
  return {
    head: title('Tasks', search(query)),
    sources: { tasks: {} },
    render({ tasks }) {
      const page = tasks && selected(tasks, query, (task) => `${task.id} ${task.object}`);
      return (
        page &&
        section(
          table(
            'Tasks',
            page.rows,
            [
              ['Task', (row) => row.id],
              ['State', (row) => badge(row.state)],
              ['Object', (row) => row.object, 'long'],
              ['Progress', (row) => row.percent != null && [`${row.percent} %`, meter(row.percent / 100, 'Done', '')]],
              ['Detail', (row) => row.detail, 'long'],
              ['Actions', cancel, 'actions'],
            ],
            query.search ? 'No task has this text.' : 'No long work is in progress.',
          ),
          pages(page, query),
        )
      );
    },
  };
}
