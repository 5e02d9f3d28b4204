// Folds children under their parent in the task list.

/** @import { Content, Page, Route, Row, TaskInfo, TaskPage } from './types.js' */
import { get } from './api.js';
import { h } from './dom.js';
import { href, number, quiet, taskLink } from './parts.js';
import { apiFilter } from './task-filter.js';

/** @typedef {TaskInfo & {fold?: {prefix: string, children?: TaskPage}}} TreeTask */

const CHILDREN_PER_PAGE = 20;
const MAX_INDENT = 3;

/**
 * Loads a page of tasks, with a page of children for each unfolded parent.
 * @param {Route} route
 * @param {number} limit
 * @returns {Promise<TaskPage>}
 */
export async function loadTree(route, limit) {
  const { sort, descending, offset } = route.query;
  const { prefix, ...filter } = apiFilter(route);
  // Folding would hide a child that matches under a parent that does not.
  if (Object.values(filter).some(Boolean)) return get('tasks', { prefix, ...filter, sort, descending, offset, limit });

  /** @type {(part: object) => Promise<TaskPage>} */
  const loadLevel = async (part) => {
    const listing = await get('tasks', { ...part, sort, descending, folded: true });
    return { ...listing, tasks: await Promise.all(listing.tasks.map(withFold)) };
  };
  /** @type {(task: TaskInfo) => Promise<TreeTask>} */
  const withFold = async (task) => {
    const open = route.memory.unfolded?.get(task.run.uuid);
    if (open) return { ...task, fold: { prefix: open.prefix, children: await loadLevel({ ...open, limit: CHILDREN_PER_PAGE }) } };
    return task.children_prefix ? { ...task, fold: { prefix: task.children_prefix } } : task;
  };
  return loadLevel({ prefix, offset, limit });
}

/**
 * @param {TaskPage} children
 * @param {(offset: number) => void} turnTo
 */
function childPager({ total, offset, tasks }, turnTo) {
  /** @type {(text: string, to: number, possible: boolean) => Content} */
  const button = (text, to, possible) =>
    h('button', { type: 'button', 'aria-disabled': !possible && 'true', onclick: () => possible && turnTo(to) }, text);
  return h('div.child-pager',
    quiet(tasks.length ? `Children ${number(offset + 1)} to ${number(offset + tasks.length)} of ${number(total)}` : 'No more children are known.'),
    button('Previous children', offset - CHILDREN_PER_PAGE, offset > 0),
    button('Next children', offset + CHILDREN_PER_PAGE, offset + CHILDREN_PER_PAGE < total));
}

/**
 * The rows of tasks, each followed by those of its unfolded children.
 * @param {Page} page
 * @param {TreeTask[]} tasks
 * @param {(task: TaskInfo, name: Content) => Row} rowOf
 * @param {string[]} [ancestors] The children's prefix of each ancestor, the nearest first.
 * @returns {Row[]}
 */
export function treeRows(page, tasks, rowOf, ancestors = []) {
  const unfolded = (page.memory.unfolded ??= new Map());
  /** @param {number} depth */
  const indent = (depth) => depth > 0 && `child depth-${Math.min(depth, MAX_INDENT)}`;
  return tasks.flatMap((task) => {
    const { name, fold, run: { uuid } } = task;
    const open = unfolded.has(uuid);
    /** @param {number | null} offset Null folds the children. */
    const show = (offset) => {
      if (offset === null) unfolded.delete(uuid);
      else unfolded.set(uuid, { prefix: fold?.prefix, offset });
      page.refresh();
    };
    const row = rowOf(task, [
      ancestors.length ? h('a.name', { href: href('task', { name }), title: name }, name.slice(ancestors[0].length) || name) : taskLink(name),
      fold && h('button.plain.fold',
        { type: 'button', 'aria-expanded': String(open), 'aria-label': `Children of ${name}`, onclick: () => show(open ? null : 0) }, 'Children'),
    ]);
    /** @type {Row[]} */
    const rows = [{ ...row, look: [row.look, indent(ancestors.length)].filter(Boolean).join(' ') }];
    if (!open || !fold?.children) return rows;
    const { children } = fold;
    rows.push(...treeRows(page, children.tasks, rowOf, [fold.prefix, ...ancestors]));
    if (children.total > CHILDREN_PER_PAGE || children.tasks.length === 0) {
      rows.push({ key: fold.prefix, look: indent(ancestors.length + 1), cells: [childPager(children, show)] });
    }
    return rows;
  });
}
