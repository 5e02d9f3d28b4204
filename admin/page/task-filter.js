// The filter of the task list: its form, and the translation from the page's URL to the API.

/** @import { Content, Page, Query, Route } from './types.js' */
import { Refusal } from './api.js';
import { h } from './dom.js';
import { checkbox, choice, clock, filters, joined, nodeChoice, textField } from './parts.js';

const HOUR_MS = 3600e3;
const DAY_MS = 24 * HOUR_MS;
const STATES = ['waiting', 'running', 'sleeping', 'held', 'paused', 'failed', 'finished', 'cancelled',
  'parked', 'quarantined', 'starting', 'moving', 'recovering', 'released', 'stored', 'superseded'];

/** @param {number} now */
const midnight = (now) => now - now % DAY_MS;

/** @type {{value: string, text: string, range: (route: Route) => (number | undefined)[]}[]} */
const PERIODS = [
  { value: '', text: 'any', range: () => [] },
  { value: '1h', text: 'last hour', range: ({ now }) => [now - HOUR_MS] },
  { value: '12h', text: 'last 12 h', range: ({ now }) => [now - 12 * HOUR_MS] },
  { value: 'today', text: 'today', range: ({ now }) => [midnight(now)] },
  { value: 'yesterday', text: 'yesterday', range: ({ now }) => [midnight(now) - DAY_MS, midnight(now)] },
  { value: '7d', text: 'last 7 days', range: ({ now }) => [now - 7 * DAY_MS] },
  { value: 'range', text: 'from, to', range: ({ query }) => [query.from, query.to].map(parseTime) },
];

/** @param {string} [text] */
function parseTime(text) {
  if (!text) return undefined;
  const unixMs = /^\d{4}-/.test(text) ? Date.parse(`${text}Z`) : NaN;
  if (Number.isNaN(unixMs)) throw new Refusal(400, 'bad_request', `"${text}" is not a time: enter the time again.`);
  return Math.max(0, unixMs);
}

/**
 * The API's parameters for the filter in the URL.
 * @param {Route} route
 * @returns {Query}
 * @throws {Refusal} The time is invalid. Ignoring it would widen a bulk command.
 */
export function apiFilter(route) {
  const { prefix, kind, key, node, failing, state = '', time = '' } = route.query;
  const period = PERIODS.find(({ value }) => value === time);
  if (!period) throw new Refusal(400, 'bad_request', `"${time}" is not a period: choose one from the list.`);
  const [since, until] = period.range(route);
  if ((since ?? 0) > (until ?? Infinity)) throw new Refusal(400, 'bad_request', 'The period ends before it begins: change one of its times.');
  const states = ['sleeping', 'held'].includes(state) ? { rest: state }
    : { state, rest: ['running', 'waiting'].includes(state) ? 'awake' : undefined };
  return { prefix, kind, key: key?.trim() || key, node, failing, ...states, since_unix_ms: since?.toString(), until_unix_ms: until?.toString() };
}

/**
 * Describes the result of `apiFilter` in words.
 * @param {Query} filter
 */
export function describeFilter(filter) {
  /** @param {string} [unixMs] */
  const time = (unixMs) => unixMs && [clock(Number(unixMs)), ' UTC'];
  /** @type {[string, Content][]} */
  const terms = [
    ['name begins with', filter.prefix], ['kind', filter.kind], ['key', filter.key], ['state', filter.state || filter.rest],
    ['node', filter.node], ['only', filter.failing === 'true' && 'failing'],
    ['from', time(filter.since_unix_ms)], ['before', time(filter.until_unix_ms)],
  ];
  const set = terms.filter(([, value]) => value).map(([term, value]) => [`${term} `, h('strong', h('bdi', value))]);
  return set.length ? ['Filter: ', joined(set), '.'] : h('strong', 'No filter is set, so this applies to the whole cluster.');
}

/** @param {Page} page */
export function filterForm(page) {
  const { query } = page;
  /** @param {string[]} values */
  const anyOf = (values) => [['', 'any'], ...values.map((value) => [value, value])];
  /** @type {(name: string, label: string) => Content} */
  const timeField = (name, label) =>
    h('label.time', label, h('input', { name, type: 'datetime-local', max: '9999-12-31T23:59', value: query[name] ?? '' }));
  return filters(page,
    textField(query, 'prefix', 'Name begins with'),
    choice(query, 'kind', 'Kind', anyOf(Object.keys(page.overview?.kinds ?? {}))),
    textField(query, 'key', 'Key'),
    choice(query, 'state', 'State', anyOf(STATES)),
    nodeChoice(page),
    choice(query, 'time', 'Time, UTC', PERIODS.map(({ value, text }) => [value, text])),
    query.time === 'range' && [timeField('from', 'From, UTC'), timeField('to', 'To, UTC')],
    checkbox(query, 'failing', 'Only failing'));
}
