// The table of tasks. Its filters, order and page are in the URL.

import { bulkButtons } from './bulk.js';
import { h } from './dom.js';
import { hasNode, keyLink, kindLink, taskState, taskTime } from './labels.js';
import { findNames, nameTable } from './names.js';
import { count, href, joined, nodeLink, number, progress, quiet, section, table, title, unanswered } from './parts.js';
import { pauseCards } from './pauses.js';
import { filterForm } from './task-filter.js';
import { loadTree, treeRows } from './task-tree.js';
import { sentence } from './text.js';
import { toast } from './toast.js';

const PAGE = 50;

const COLUMNS = [
  { name: 'Name', sort: 'name', look: 'lead' },
  { name: 'Kind', sort: 'kind', look: 'kind' },
  { name: 'State', sort: 'state', look: 'aside' },
  { name: 'Node', sort: 'node', label: 'on', look: 'node' },
  { name: 'Time, UTC', sort: 'time', look: 'when' },
  { name: 'Why', look: 'wide' },
];

function row(task, name, now) {
  const { why, activity } = task;
  return {
    key: task.name,
    look: task.unanswered && 'unsure',
    cells: [
      name,
      [task.kind ? kindLink(task.kind) : quiet('unknown'), ' ', task.key && h('span.note', keyLink(task.key))],
      taskState(task),
      hasNode(task) && nodeLink(task.node),
      taskTime(task, now),
      [h('p.brief', why.needs_you && h('strong.failed', 'Needs you: '), sentence(why.text)),
        task.state !== 'finished' && activity?.progress && h('p.note', progress({ ...activity.progress, note: '' })), unanswered(task)],
    ],
  };
}

/** The table; with `query`, its headings sort it. */
export function taskTable(page, label, tasks, query) {
  const sortable = (column) => {
    if (!query || !column.sort) return column;
    const present = (query.sort ?? 'name') === column.sort;
    const descending = query.descending === 'true';
    return {
      ...column,
      sorted: present && (descending ? 'descending' : 'ascending'),
      link: href('tasks', { ...query, sort: column.sort, descending: present ? !descending : column.sort === 'time', offset: 0 }),
    };
  };
  const rows = treeRows(page, tasks, (task, name) => row(task, name, page.now));
  return h('div.tasks', table(label, COLUMNS.map(sortable), rows));
}

function pager(query, { total, offset, tasks }) {
  const onclick = () => document.getElementById('listed').focus();
  const link = (text, offset) => h('a.button', { key: text, href: href('tasks', { ...query, offset }), onclick }, text);
  const lastPage = Math.max(0, Math.ceil(total / PAGE) - 1) * PAGE;
  return tasks.length < total && h('nav.pager', { 'aria-label': 'Pages' },
    offset > 0 && link('Previous', Math.min(lastPage, Math.max(0, offset - PAGE))),
    offset + tasks.length < total && link('Next', offset + PAGE));
}

function listing(page) {
  const { query, data } = page;
  const { total, offset, tasks, not_asked, backlog_error } = data;
  const part = tasks.length ? `${number(offset + 1)} to ${number(offset + tasks.length)} of ` : 'Past the last of ';
  return [
    pauseCards(page, ({ type, name }) => query[type] === name),
    h('div.spread.toolbar', h('p.listed', { id: 'listed', tabindex: -1 },
      tasks.length < total && part, count(total, 'task'), ', as ', h('bdi', data.seen_by), ' sees it'), bulkButtons(page)),
    not_asked.length > 0 && h('p.card.unanswered', 'Failing attempts may be missing: ', joined(not_asked.map(nodeLink)), ' could not be asked.'),
    backlog_error && h('p.card.unanswered', 'Waiting and ended tasks may be missing: ', h('bdi', sentence(backlog_error)), '.'),
    tasks.length > 0 && taskTable(page, 'Tasks', tasks, query),
    total === 0 && h('p.card.empty', 'No task matches. ', h('a', { href: href('tasks') }, 'Show all tasks')),
    data.named?.total > 0 && section('names', 'Names, locks and groups', nameTable(data.named.names, page.now),
      data.named.next && h('p.more', h('a', { href: href('names', { prefix: query.prefix }) }, `All ${number(data.named.total)}`))),
    pager(query, data),
  ];
}

export const tasks = {
  name: () => 'Tasks',
  async load(route) {
    const [found, { prefix }] = [await loadTree(route, PAGE), route.query];
    return { ...found, named: prefix && found.total === 0 ? await findNames({ prefix }) : null };
  },
  render(page) {
    return [
      title('Tasks'),
      filterForm(page),
      page.data ? listing(page) : page.instead,
      toast(page),
    ];
  },
};
