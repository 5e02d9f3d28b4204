// Requests that cost too much for every refresh. They run in the background, so that a slow store
// does not hold up the rest of a view. Only refreshes start them, so a hidden tab sends none.

/** @import { Poll, Route } from './types.js' */
import { get } from './api.js';
import { h } from './dom.js';
import { messageOf, sentence } from './text.js';

const INTERVAL_MS = 7000;
const EAGER_MS = 3000;

/**
 * Returns the last answer, and asks again if that is old.
 * @template Value
 * @param {Route} route
 * @param {string} path
 * @returns {Poll<Value>}
 */
export function poll({ memory, redraw }, path) {
  memory.polls ??= new Map();
  const entry = memory.polls.get(path) ?? { answeredAt: -Infinity, busy: false };
  memory.polls.set(path, entry);
  const due = performance.now() - entry.answeredAt >= INTERVAL_MS || performance.now() < (memory.eagerUntil ?? 0);
  if (due && !entry.busy) {
    entry.busy = true;
    get(path)
      .then((value) => ({ value, error: undefined }), (error) => ({ error: messageOf(error) }))
      .then((answer) => {
        Object.assign(entry, answer, { answeredAt: performance.now(), busy: false });
        redraw();
      });
  }
  return /** @type {Poll<Value>} */ (entry);
}

/**
 * Polls on each refresh for a moment, so that the effect of a command shows soon.
 * @param {Route} route
 */
export function expectChange({ memory }) {
  memory.eagerUntil = performance.now() + EAGER_MS;
}

/**
 * Explains why a value is missing or out of date, if it is.
 * @param {Poll<unknown>} entry
 * @param {string} subject
 */
export function pollStatus({ value, error }, subject) {
  if (error) return h('p.card.unanswered', `${subject} could not be ${value ? 'updated' : 'loaded'}: `, sentence(error));
  return !value && h('p.loading', 'Loading…');
}
