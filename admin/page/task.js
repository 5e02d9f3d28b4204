// One task: why it is as it is, the orders that it takes, and where it has run.

import { get, post } from './api.js';
import { h } from './dom.js';
import { entries } from './history.js';
import { hasNode, keyLink, kindLink, taskState } from './labels.js';
import { findNames, nameCard } from './names.js';
import { ask, orders } from './orders.js';
import { advice, capital, clock, count, duration, facts, href, nodeLink, number, progress, quiet, section, taskLink, title, unanswered } from './parts.js';
import { dataSection } from './task-data.js';
import { taskTable } from './tasks.js';
import { sentence } from './text.js';
import { timelineSection } from './timeline.js';

const ENDED = ['finished', 'failed', 'cancelled', 'superseded'];
const HALTED = ['paused', 'parked', 'quarantined'];
const CHILDREN = 25;
const CAUSES = {
  start: 'started from the beginning',
  drain: 'handed over in a drain',
  moved: 'handed over',
  rollback: 'handed over in a rollback',
  crash: 'taken over after a crash',
  released: 'taken over after its release',
  boot: 'resumed from disk',
  unparked: 'resumed after being parked',
};

async function cancel({ name }) {
  const sure = await ask({
    question: ['Cancel ', h('bdi', name), '?'],
    text: h('p', 'The run ends and cannot be resumed. A flow first undoes its steps. Its children are cancelled too, unless they are detached. To stop the task temporarily, pause it instead.'),
    no: 'Keep it',
    yes: 'Cancel the task',
    danger: true,
  });
  return sure && order('cancel', name);
}

/** @param {{name: string}} task */
async function cancelWithoutUndo({ name }) {
  const sure = await ask({
    question: ['Cancel ', h('bdi', name), ' without undoing?'],
    text: h('p', 'The run ends, and the steps that are not undone yet stay done. Its children still undo their own steps.'),
    no: 'Keep it',
    yes: 'Skip the undos',
    danger: true,
  });
  return sure && order('cancel-without-undo', name);
}

/** @param {{name: string, why: {text: string}}} task */
async function dropDeadLetters({ name, why }) {
  const sure = await ask({
    question: ['Drop the dead letters of ', h('bdi', name), '?'],
    text: h('p', `They are never delivered, and a failed alarm never rings. The actor says: ${why.text}`),
    no: 'Keep them',
    yes: 'Drop them',
    danger: true,
  });
  return sure && order('drop-dead-letters', name);
}

async function move({ name, node: from }, tell) {
  const { nodes } = await get('overview');
  const others = nodes.filter(({ node, state, gone }) => node !== from && state === 'up' && !gone);
  if (!others.length) return 'No other node is up and takes tasks.';
  const answer = await ask({
    question: ['Move ', h('bdi', name)],
    text: h('p', 'The task finishes its step on ', h('bdi', from), ' and continues with its state on the other node.'),
    fields: h('label', 'To', h('select', { name: 'to' },
      others.map(({ node, tasks }) => h('option', { value: node }, `${node} (${count(tasks, 'task')})`)))),
    no: 'Leave it',
    yes: 'Move the task',
  });
  if (!answer) return null;
  tell(`Moving the task to ${answer.to}…`);
  const moved = await post('task/move', { name, to: answer.to });
  return `The task has moved to ${moved.node}.`;
}

/**
 * Asks for a step, and retries a failed flow from there.
 * @param {{name: string, activity?: {steps?: {name: string}[]}}} task
 */
async function retryFrom({ name, activity }) {
  const steps = activity?.steps ?? [];
  const answer = await ask({
    question: ['Retry ', h('bdi', name), ' from a step'],
    text: h('p', 'The flow forgets this step and all later ones. They run again with the same keys, even those that run at most once.'),
    fields: [
      h('label', 'Step', h('input', { name: 'from', list: 'stored-steps', required: 'required' })),
      h('datalist', { id: 'stored-steps' }, [...new Set(steps.map((step) => step.name))].map((value) => h('option', { value }))),
    ],
    no: 'Leave it',
    yes: 'Run the steps again',
    danger: true,
  });
  if (!answer) return null;
  await post('task/retry', { name, from: answer.from });
  return `The flow continues from the step ${answer.from}.`;
}

async function order(verb, name) {
  await post(`task/${verb}`, { name });
  return `The ${verb.replaceAll('-', ' ')} command was sent.`;
}

function buttons(task, [attached]) {
  const { name } = task;
  const ended = ENDED.includes(task.state) && 'The run has ended.';
  const halted = HALTED.includes(task.state) || task.why.reason === 'pausing';
  const undoable = task.why.reason === 'undo_failed' || /^is cancelling|steps are not undone\)$/.test(task.why.text);
  const failedParent = task.state === 'failed' && attached.tasks.length > 0;
  const settled = task.state === 'failed'
    ? task.why.reason === 'dismissed' && 'The failure is already dismissed.'
    : 'Only a run that has failed can be dismissed.';
  const hasDeadLetters = ['dead_letters', 'alarm_failed'].includes(task.why.reason);
  const isBlocked = task.why.reason === 'work_failing' && Boolean(task.why.command);
  return [
    { label: 'Pause', run: () => order('pause', name), unless: ended || (task.state === 'paused' && 'The task is already paused.') },
    { label: 'Resume', run: () => order('resume', name), unless: ended || (!halted && 'The task is not paused, parked or quarantined.') },
    { label: 'Retry', run: () => order('retry', name), unless: task.state !== 'failed' && !hasDeadLetters && 'Only a run that has failed can be retried.' },
    ...(task.state === 'failed' && task.timeline ? [{ label: 'Retry from step…', run: () => retryFrom(task) }] : []),
    { label: 'Dismiss', run: () => order('dismiss', name), unless: !isBlocked && settled },
    ...(hasDeadLetters ? [{ label: 'Drop dead letters…', run: () => dropDeadLetters(task), danger: true }] : []),
    { label: 'Move…', run: (tell) => move(task, tell), unless: ended },
    { label: 'Cancel…', run: () => cancel(task), unless: !undoable && !failedParent && ended, danger: true },
    ...(undoable ? [{ label: 'Cancel without undo…', run: () => cancelWithoutUndo(task), danger: true }] : []),
  ];
}

function factsOf(task) {
  const known = task.activity ?? {};
  const timed = (ms, before = '', after = '') => ms != null && before + duration(ms) + after;
  return facts([
    ['Kind', task.kind && kindLink(task.kind)],
    ['Key', task.key && keyLink(task.key)],
    ['Parent', task.parent && taskLink(task.parent)],
    ['Created', task.started_unix_ms && [clock(task.started_unix_ms), ' UTC']],
    ['Ended', task.ended_unix_ms && [clock(task.ended_unix_ms), ' UTC',
      task.started_unix_ms && timed(task.ended_unix_ms - task.started_unix_ms, ', after ')]],
    ['Progress', known.progress && progress(known.progress)],
    ['Progress changed', known.progress && timed(known.progress_age_ms, '', ' ago')],
    ['Step', known.step && [known.steps ? h('bdi', known.steps.at(-1).name) : number(known.step), timed(known.step_ms, ', running for ')]],
    ['Usual step', timed(known.usual_step_ms)],
    ['Waits for', known.waits_for && sentence(known.waits_for)],
    ['Unread signals', task.unread_signals > 0 && number(task.unread_signals)],
    ['Failed attempts', known.attempts > 0 &&
      [number(known.attempts), known.max_attempts && ` of ${number(known.max_attempts)}`, timed(known.failing_ms, ', for ')]],
    [known.attempts ? 'Next attempt' : 'Next step', timed(known.next_try_ms, 'in ')],
    ['Last error', known.last_error && h('samp', known.last_error)],
    ['Trace id', task.traceparent && h('code', { title: task.traceparent }, task.traceparent.split('-')[1])],
    ['Run', [task.run.number > 0 && String(task.run.number), ' ', quiet(task.run.uuid)]],
  ]);
}

function present(page, task) {
  const since = task.activity?.since_ms;
  return [
    h('p.standing', taskState(task),
      hasNode(task) && h('span', 'on ', nodeLink(task.node), since != null && !task.rest && ` for ${duration(since)}`)),
    h('div.card', { key: 'why', id: 'why', class: task.why.needs_you && 'trouble' },
      h('p.why', task.why.needs_you && h('strong.failed', 'Needs you: '), sentence(task.why.text)),
      advice(task.why), unanswered(task)),
    orders(page, buttons(task, page.data.children)),
  ];
}

/** The nodes that the task has run on, in order, from the moves that the history still has. */
function route({ entries }) {
  const moves = entries.map(({ what }) => what.moved).filter(Boolean).reverse();
  const stop = ({ to, cause, gap_ms, redone_ms, step }) => h('li', nodeLink(to), h('span.note', [
    CAUSES[cause] ?? cause,
    step != null && `from step ${number(step)}`,
    gap_ms != null && `gap ${duration(gap_ms)}`,
    redone_ms > 0 ? `${duration(redone_ms)} redone` : 'nothing redone',
  ].filter(Boolean).join(', ')));
  return moves.length > 0 && section('route', 'Where it ran', h('ol.route', h('li', nodeLink(moves[0].from)), moves.map(stop)));
}

function childrenOf(page, name, listings) {
  const children = listings.flatMap(({ tasks }) => tasks).filter(({ parent }) => parent === name);
  return children.length > 0 && section('children', 'Children', taskTable(page, 'Children', children),
    listings.map(({ prefix, tasks, total }) => tasks.length < total &&
      h('p.more', h('a', { href: href('tasks', { prefix }) }, `All ${number(total)} tasks that begin with `, h('bdi', prefix)))));
}

async function beginningWith(prefix) {
  // A name of the greatest length is no prefix.
  const none = (error) => (error.status === 400 ? { tasks: [] } : Promise.reject(error));
  return { prefix, ...await get('tasks', { prefix, limit: CHILDREN }).catch(none) };
}

export const task = {
  name: ({ name }) => name ?? 'Task',
  async load({ query: { name } }) {
    // The history outlasts the task, and the name may be that of a lock or a group.
    const forgotten = async (error) => {
      const names = name && ['unknown_task', 'refused'].includes(error.word) && (await findNames({ name }))?.names || [];
      if (error.word !== 'unknown_task' && !names.length) throw error;
      return { unknown: error.message, names };
    };
    const [task, history, ...children] = await Promise.all([
      get('task', { name }).catch(forgotten),
      get('history', { task: name, limit: 100 }),
      // A child is named PARENT~RUN/KEY, or PARENT+RUN/KEY if it is detached.
      beginningWith(`${name}~`),
      beginningWith(`${name}+`),
    ]);
    return { task, history, children };
  },
  render(page) {
    const { query: { name }, data } = page;
    const names = data?.task.names ?? [];
    return [
      h('p.above', capital(names[0]?.kind ?? 'task')),
      title(h('bdi', name ?? 'Task')),
      !data ? page.instead : [
        names.length ? h('div.cards.named', { id: 'why' }, names.map(nameCard))
          : data.task.unknown ? h('p.card.empty', sentence(capital(data.task.unknown))) : present(page, data.task),
        h('div.beside', !data.task.unknown && section('facts', 'Facts', factsOf(data.task)), route(data.history)),
        !data.task.unknown && dataSection(page),
        timelineSection(data.task.timeline, page.memory.taskData?.fields.get('state')),
        childrenOf(page, name, data.children),
        section('history', 'History', entries(data.history,
          names.length ? 'Nothing is recorded for this name.' : 'No move, failure or command is recorded for this task.', true)),
      ],
    ];
  },
};
