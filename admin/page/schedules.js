// The view of schedules.

/** @import { Page, Poll, Row, ScheduleInfo, View } from './types.js' */
import { post } from './api.js';
import { h } from './dom.js';
import { NEWEST_FIRST, age, kindLink, taskState, taskTime } from './labels.js';
import { ask, orderButton } from './orders.js';
import { clock, href, quiet, state, table, title } from './parts.js';
import { expectChange, poll, pollStatus } from './poll.js';
import { toast } from './toast.js';

const COLUMNS = [
  { name: 'Schedule', look: 'lead' },
  { name: 'State', look: 'aside' },
  { name: 'Expression and zone', look: 'line' },
  { name: 'Next run, UTC', label: 'next (UTC):', look: 'line' },
  { name: 'Last run, UTC', label: 'last:', look: 'line' },
  { name: 'Commands', look: 'commands' },
];

/** @type {(page: Page, schedule: ScheduleInfo) => Promise<string | null>} */
async function runNow(page, { name }) {
  const sure = await ask({
    question: ['Run ', h('bdi', name), ' now?'],
    text: h('p', 'An extra run starts, even if the schedule is paused. The times of the regular runs do not change.'),
    no: 'Go back',
    yes: 'Start a run',
  });
  if (!sure) return null;
  const { run } = await post('schedule/run', { name });
  expectChange(page);
  return `Started ${run}`;
}

/** @type {(page: Page, schedule: ScheduleInfo, verb: 'pause' | 'resume') => Promise<string>} */
async function send(page, { name, task_name }, verb) {
  await post(`task/${verb}`, { name: task_name });
  expectChange(page);
  return `The ${verb} command was sent to the schedule ${name}.`;
}

/** @param {ScheduleInfo} schedule */
function scheduleState({ task }) {
  if (!task) return state('unknown');
  if (task.why.needs_you) return h('a', { href: href('task', { name: task.name }) }, state('failed', 'needs you'));
  return ['running', 'waiting'].includes(task.state) ? state('running', 'active') : taskState(task);
}

/** @type {(page: Page, schedule: ScheduleInfo) => Row} */
function row(page, schedule) {
  const { name, task, next_unix_ms: next, last_run: last } = schedule;
  const paused = task?.state === 'paused' || task?.why.reason === 'pausing';
  return {
    key: name,
    cells: [
      [h('a.name', { href: href('tasks', { prefix: `${name}/`, ...NEWEST_FIRST }) }, name), ' ', h('span.note', 'kind ', kindLink(schedule.kind))],
      scheduleState(schedule),
      [h('code', schedule.expression), ' ', h('span.note', schedule.zone)],
      paused || next === null ? quiet(paused ? 'not while paused' : 'never')
        : [clock(next), ' ', h('span.note', next > page.now ? `in ${age(next - page.now)}` : 'now')],
      last ? [h('a', { href: href('task', { name: last.name }) }, taskState(last)), ' ', taskTime(last, page.now)] : quiet('none known'),
      [
        orderButton(page, { label: 'Run now…', subject: name, run: () => runNow(page, schedule) }),
        orderButton(page, { label: paused ? 'Resume' : 'Pause', key: 'pause', subject: name, run: () => send(page, schedule, paused ? 'resume' : 'pause') }),
      ],
    ],
  };
}

/** @type {View<Poll<{schedules: ScheduleInfo[]}>>} */
export const schedules = {
  name: () => 'Schedules',
  load: async (route) => poll(route, 'schedules'),
  render(page) {
    const rows = page.data?.value?.schedules.map((schedule) => row(page, schedule));
    return [
      title('Schedules'),
      page.data ? pollStatus(page.data, 'The schedules') : page.instead,
      rows && (rows.length ? table('Schedules', COLUMNS, rows)
        : h('p.card.empty', 'This node has no schedules. A service adds them with the crate ', h('code', 'handover-schedule'), '.')),
      toast(page),
    ];
  },
};
