// The links, states and times with which several views label a task.

/** @import { TaskInfo } from './types.js' */
import { h } from './dom.js';
import { clock, duration, href, quiet, state } from './parts.js';
import { identifier } from './text.js';

export const NEWEST_FIRST = { sort: 'time', descending: true };

/** @param {string} name */
export const kindLink = (name) => h('a.name', { href: href('kind', { name }) }, identifier(name));

/** @param {string} key */
export const keyLink = (key) => h('a.name', { href: href('tasks', { key }) }, key);

/** @param {TaskInfo} task */
export const taskState = (task) => state(task.rest ?? task.state);

/**
 * A task that only the store or the queue knows has the run number 0, and names the answering node.
 * @param {TaskInfo} task
 */
export const hasNode = (task) => task.state !== 'waiting' && (task.run.number > 0 || Boolean(task.unanswered));

/**
 * A duration of at least a second, because milliseconds would flicker.
 * @param {number} ms
 */
export const age = (ms) => duration(Math.max(1000, ms));

/**
 * The time by which tasks are filtered and sorted.
 * @param {TaskInfo} task
 * @param {number} now
 */
export function taskTime(task, now) {
  const at = task.ended_unix_ms ?? task.started_unix_ms;
  if (!at) return quiet('unknown');
  return [clock(at), ' ', h('span.note', `${task.ended_unix_ms ? 'ended' : 'created'} ${age(now - at)} ago`)];
}
