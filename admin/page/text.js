// Renders the library's sentences, which mark code with backticks, and names that must wrap well.

import { h } from './dom.js';

const LIBRARY_TERMS = [
  'handover [a-z -]+',
  '(?:Admin|Cx|Handle|Mode|NetworkLimits|Postgres|Task|store)::\\w+',
  'max_(?:ended_bytes|names|registrations|running)',
  'into_make_service_with_connect_info[^`]*',
  'advertise|await|drain_budget|end_if_blocked|node_id|run_timeout|silence_floor|voters',
  'rerun|(?:tombstone_)?retention|\\.added|\\.was|#\\[serde\\(\\w+\\)\\]',
];
const LIBRARY_CODE = new RegExp(`\`(${LIBRARY_TERMS.join('|')})\``);

/** @param {string[]} parts Text and code in turn. */
const withCode = (parts) => parts.map((part, index) => (index % 2 ? h('code', part) : part));

/**
 * Renders a sentence that the library alone has written, such as advice.
 * @param {string} text
 */
export const prose = (text) => withCode(text.split(/`([^`]+)`/));

/**
 * Renders a sentence that may quote a name or an error. Only the library's own terms become code,
 * so that the quote keeps its backticks.
 * @param {string} text
 */
export const sentence = (text) => withCode(text.split(LIBRARY_CODE));

/**
 * Renders an identifier that wraps only between its words.
 * @param {string} name
 */
export function identifier(name) {
  const words = name.split(/(?<=[_./:])(?=[^_./:])|(?<=\p{Ll})(?=\p{Lu})/u);
  return h('bdi.identifier', { title: name }, words.map((word, index) => [index > 0 && h('wbr'), word]));
}

/** @param {unknown} error */
export const messageOf = (error) => (error instanceof Error ? error.message : String(error));
