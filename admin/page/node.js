// One node: whether it can be stopped, its drain while that happens and afterwards, and its tasks.

import { get, post } from './api.js';
import { h, say } from './dom.js';
import { entries, kindOf } from './history.js';
import { ask, orders } from './orders.js';
import { advice, capital, clock, count, duration, facts, href, joined, nodeLink, number, quiet, section, state, taskLink, title, unanswered } from './parts.js';
import { taskTable } from './tasks.js';
import { sentence } from './text.js';

const TASKS = 10;
const ENTRIES = 10;
const NAMED = 8;
// A dry run lists every task of the node, which is too much for each event.
const CHECK_AGE_MS = 1900;
const VERDICTS = ['yes', 'wait', 'unknown', 'no'];

function few(items, show) {
  return items.length > 0 &&
    [joined(items.slice(0, NAMED).map(show)), items.length > NAMED && ` and ${number(items.length - NAMED)} more`];
}

function obstacles(check) {
  return check.obstacles.length > 0 && h('ul.obstacles', check.obstacles.map((obstacle) =>
    h('li', { key: obstacle.reason }, state(obstacle.verdict, sentence(`${obstacle.verdict}: ${obstacle.text}`)), advice(obstacle))));
}

function dryRun(check) {
  const stranded = check.moves.filter(({ to }) => !to);
  const { votes } = check;
  return facts([
    ['Its tasks would go to', few(check.takers, ({ node, tasks }) => [nodeLink(node), ` (${number(tasks)})`]) ||
      (check.tasks ? 'no node' : 'it holds none')],
    ['Tasks that no node can take', few(stranded, ({ task }) => taskLink(task))],
    ['Held only here', few(check.only_here, taskLink) || 'nothing'],
    [`Steps over ${duration(check.budget_ms)}`,
      few(check.long_steps, ({ task, step_ms }) => [taskLink(task), ` (${duration(step_ms)})`]) || 'none'],
    ['Votes', votes && `${votes.staying} would remain, ${votes.needed} needed`],
  ]);
}

function stoppable(page, info) {
  const { check } = page.data;
  const toggle = () => {
    page.memory.checking = !page.memory.checking;
    page.memory.check = null;
    page.refresh();
  };
  return section('stop', 'Can it be stopped?', h('div.card',
    h('div.verdict',
      (check && obstacles(check)) || h('p.why', state(check?.verdict ?? info.stop, sentence(check?.text ?? info.stop_text))),
      h('button', { type: 'button', onclick: toggle, 'aria-expanded': String(!!page.memory.checking) }, 'Dry run of its drain')),
    // Empty lists from a node that was not asked do not mean that nothing is in the way.
    check && check.verdict !== 'unknown' && dryRun(check)));
}

async function drain({ node }, servesPage) {
  let check = await get('node/can-stop', { node });
  for (;;) {
    const sure = await ask({
      question: ['Drain ', h('bdi', node), '?'],
      text: [
        h('p', 'The node hands over its tasks, as on SIGTERM, and its process normally exits. A drain cannot be cancelled.'),
        servesPage && h('p', h('strong', 'This node serves the page. '), 'Open the page on another node to see the end of the drain.'),
        h('div.card', obstacles(check) || state(check.verdict, `Can it be stopped? ${capital(check.text)}`)),
      ],
      no: 'Keep it running',
      yes: check.verdict === 'yes' ? 'Drain the node' : 'Drain it anyway',
      danger: true,
    });
    if (!sure) return null;
    // Reserving only now lets a "no" in the dialog block nobody. A verdict that has got worse meanwhile is asked again.
    const agreed = VERDICTS.indexOf(check.verdict);
    check = await post('node/can-stop', { node });
    if (VERDICTS.indexOf(check.verdict) <= agreed) return order('drain', node);
  }
}

async function order(verb, node) {
  await post(`node/${verb}`, { node });
  return `The ${verb} command was sent.`;
}

function buttons(info, servesPage) {
  const { node } = info;
  const out = (info.gone && 'The node is down or unreachable.') || (!['joining', 'up', 'cordoned'].includes(info.state) && `The node is ${info.state}.`);
  const cordoned = info.state === 'cordoned';
  return [
    { label: 'Cordon', run: () => order('cordon', node), unless: out || (cordoned && 'The node is already cordoned.') },
    { label: 'Uncordon', run: () => order('uncordon', node), unless: out || (!cordoned && 'The node is not cordoned.') },
    { label: 'Drain…', run: () => drain(info, servesPage), unless: out, danger: true },
  ];
}

/** The end of the node's latest drain, if the history has it. */
function drained(id, history) {
  const last = history.entries.find((entry) => entry.node === id && ['draining', 'drained'].includes(kindOf(entry)));
  return last?.what.drained && last;
}

function drainSection(progress, end) {
  if (end && (!progress || progress.over)) {
    const { moved, parked, cut, left, elapsed_ms } = end.what.drained;
    return section('drain', 'Last drain', h('div.card',
      h('p.why', state(parked + cut + left ? 'wait' : 'yes', [`Drained in ${duration(elapsed_ms)}, at `, clock(end.at_unix_ms), ' UTC'])),
      facts([['Handed over', count(moved, 'task')], ['Parked', parked], ['Steps interrupted', cut], ['Left behind', left]])));
  }
  if (!progress) return null;
  const { done, total, elapsed_ms, budget_ms, over } = progress;
  return section('drain', 'Drain', h('div.card',
    h('p.why', state('draining', `${over ? 'Handed' : 'Handing'} over ${number(done)} of ${count(total, 'task')}`)),
    h('progress.whole', { max: total || 1, value: total ? done : 1, 'aria-label': 'Tasks handed over' }),
    h('p.quiet', `${duration(elapsed_ms)} of a budget of ${duration(budget_ms)}`)));
}

function factsOf(info) {
  const { report } = info;
  const step = report?.longest_step;
  return facts([
    ['Tasks', [number(info.tasks), info.max_running != null && ` of ${number(info.max_running)} at most`]],
    ['Ready', report && (report.ready ? 'yes' : 'no')],
    ['Longest step', report && (step ? [duration(step.step_ms), ' in ', taskLink(step.task)] : 'none')],
    ['Zone', info.zone && h('bdi', info.zone)],
    ['Host', info.host && h('bdi', info.host)],
    ['Labels', info.labels.length > 0 && joined(info.labels.map((label) => h('bdi', label)))],
  ]);
}

function body(page, id) {
  const { overview, data: { tasks, history } } = page;
  // A process and its replacement can share the id. Orders go to the older one that lives, which is listed first.
  const processes = overview.nodes.filter(({ node }) => node === id);
  const info = processes.find(({ gone }) => !gone) ?? processes[0];
  const progress = info?.report?.drain;
  const absent = history.total ? 'has left the cluster' : 'is not known';
  return [
    h('p.standing', info
      ? [state(info.gone ?? info.state), info.revision && h('span', 'revision ', h('bdi', info.revision)),
        info.report && h('span', `started ${duration(info.report.up_ms)} ago`)]
      : state('left', absent), quiet('as ', h('bdi', overview.seen_by), ' sees it')),
    info && unanswered(info),
    overview.troubles.filter(({ task, node }) => !task && node === id).map(({ why }) =>
      h('div.card.trouble', { key: why.reason }, h('p.why', h('strong.failed', 'Needs you: '), sentence(why.text)), advice(why))),
    info && orders(page, buttons(info, overview.seen_by === id)),
    info && !info.gone && !progress && stoppable(page, info),
    drainSection(progress, drained(id, history)),
    info && section('facts', 'Facts', factsOf(info)),
    tasks.total > 0 && section('tasks', 'Tasks', taskTable(page, 'Tasks', tasks.tasks),
      tasks.total > TASKS && h('p.more', h('a', { href: href('tasks', { node: id }) }, `All ${count(tasks.total, 'task')}`))),
    section('history', 'History', entries({ ...history, entries: history.entries.slice(0, ENTRIES) }, 'Nothing is recorded for this node.'),
      history.total > ENTRIES && h('p.more', h('a', { href: href('history', { node: id }) }, 'Full history of this node'))),
  ];
}

async function checked(memory, node) {
  if (!memory.checking) return null;
  if (!memory.check || performance.now() - memory.checkedAt > CHECK_AGE_MS) {
    const first = !memory.check;
    memory.checkedAt = performance.now();
    memory.check = await get('node/can-stop', { node }).catch((error) => (error.status === 404 ? null : Promise.reject(error)));
    if (first && memory.check) say(memory.check.text);
  }
  return memory.check;
}

export const node = {
  name: ({ id }) => id ?? 'Node',
  overviewAgeMs: 0,
  async load({ query: { id }, memory }) {
    const [tasks, history, check] = await Promise.all([
      get('tasks', { node: id, sort: 'state', limit: TASKS }),
      // The end of its drain can be older than the entries that are shown.
      get('history', { node: id, limit: 50 }),
      checked(memory, id),
    ]);
    const end = drained(id, history);
    if (end && memory.undrained) say(end.text);
    memory.undrained = !end;
    return { tasks, history, check };
  },
  render(page) {
    const { id } = page.query;
    return [h('p.above', 'Node'), title(h('bdi', id ?? 'Node')), page.data ? body(page, id) : page.instead];
  },
};
