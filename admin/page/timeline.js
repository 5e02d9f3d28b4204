// What a flow has done: its steps and commands, in the order of time.

import { h } from './dom.js';
import { indentedFields } from './json.js';
import { clock, count, duration, section } from './parts.js';

/**
 * @typedef {object} Entry
 * @property {number} at_unix_ms
 * @property {string} kind
 * @property {string} name
 * @property {string} outcome
 * @property {?number} took_ms
 * @property {number} attempts
 * @property {?string} error
 * @property {?string} signal
 * @property {number} left_out_before
 */

/** @type {Record<string, string>} */
const TONES = { done: 'good', open: 'busy', failed: 'bad', interrupted: 'warn' };

/** @param {Entry} entry */
function outcomeOf({ outcome, signal }) {
  if (signal) return ['read “', h('bdi', signal), '”'];
  return outcome === 'open' ? 'current' : outcome;
}

/**
 * @param {Entry} entry
 * @param {string} [result] As JSON.
 */
function item(entry, result) {
  const { kind, name, outcome, took_ms: took, attempts, error } = entry;
  const isCommand = kind === 'command';
  return h('li', { class: isCommand ? 'given' : TONES[outcome] ?? 'over' },
    clock(entry.at_unix_ms),
    h('div',
      h('p', h('span.tag', kind), h('bdi', name),
        !isCommand && h('span', { class: outcome === 'failed' ? 'failed' : 'quiet' },
          outcomeOf(entry), took != null && `, ${duration(took)}`, attempts > 1 && `, ${count(attempts, 'attempt')}`)),
      error && h('p.note', outcome !== 'failed' && 'Last error: ', h('samp', { class: outcome === 'failed' && 'failed' }, h('bdi', error))),
      result && result !== 'null' && h('pre', { tabindex: 0, role: 'region', 'aria-label': `Result of ${name}` }, result)));
}

/**
 * @param {?{entries: Entry[], steps_left_out: number, commands_left_out: number}} timeline
 * @param {string} [state] The flow's state as JSON, once the user has loaded the task's data.
 */
export function timelineSection(timeline, state) {
  if (!timeline) return null;
  const { entries, steps_left_out: steps, commands_left_out: commands } = timeline;
  const results = state?.startsWith('{') ? indentedFields(state) : new Map();
  // A step that was run again has only its last result.
  const last = new Map(entries.filter(({ attempts, kind }) => attempts > 0 && kind !== 'undo').map((entry) => [entry.name, entry]));
  const hasSteps = entries.some(({ kind }) => kind !== 'command');
  return section('timeline', 'Timeline (UTC)', h('div.card',
    commands > 0 && h('p.quiet', `Left out: ${count(commands, 'earlier command')}.`),
    !hasSteps && steps > 0 && h('p.quiet', `The record of ${count(steps, 'step')} was dropped to make room for newer ones.`),
    h('ol.timeline', entries.map((entry) => [
      entry.left_out_before > 0 && h('li.gap', h('span'), h('div.quiet', `${count(entry.left_out_before, 'step')} left out`)),
      item(entry, last.get(entry.name) === entry && entry.outcome === 'done' ? results.get(entry.name) : undefined),
    ]))));
}
