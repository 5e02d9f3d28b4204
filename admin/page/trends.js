// The charts of backlog, throughput, failures and waiting time, for one kind or for all.

/** @import { Chart } from './chart.js' */
/** @import { Page, Poll, Route, Stats, Trends } from './types.js' */
import { barChart } from './chart.js';
import { h } from './dom.js';
import { duration, href, number, section } from './parts.js';
import { poll, pollStatus } from './poll.js';

/** @type {[number, string][]} */
const TIME_UNITS = [[3600e3, 'hours'], [60e3, 'minutes'], [1e3, 'seconds']];

/** @type {Chart[]} */
const CHARTS = [
  {
    name: 'Backlog',
    series: [{ name: 'peak', look: 'blue', value: (stats) => stats.backlog }],
    format: number,
    unit: () => [1, 'waiting tasks'],
  },
  {
    name: 'Throughput',
    series: [{ name: 'finished', look: 'green', value: (stats) => stats.finished }],
    format: number,
    unit: (_, period) => [1, `tasks per ${period}`],
  },
  {
    name: 'Failures',
    series: [
      { name: 'attempts', look: 'red pale', value: (stats) => stats.failed_attempts },
      { name: 'tasks', look: 'red', value: (stats) => stats.failed },
    ],
    format: number,
    unit: (_, period) => [1, `per ${period}`],
  },
  {
    name: 'Waiting time',
    series: [
      { name: 'longest', look: 'blue pale', value: (stats) => (stats.started ? stats.wait_max_ms : null) },
      { name: 'mean', look: 'blue', value: (stats) => (stats.started ? stats.wait_sum_ms / stats.started : null) },
    ],
    format: duration,
    unit: (highest) => TIME_UNITS.find(([size]) => highest >= 2 * size) ?? [1, 'milliseconds'],
  },
];

/** @param {Route} route */
const spanOf = ({ query }) => (query.window === 'day' ? 'day' : 'hour');

/** @type {(route: Route) => Poll<Trends>} */
export const loadTrends = (route) => poll(route, `trends?window=${spanOf(route)}`);

/** @type {(all: Stats[]) => Stats} */
function sum(all) {
  /** @param {keyof Stats} field */
  const of = (field) => all.reduce((total, stats) => total + stats[field], 0);
  return {
    started: of('started'),
    wait_sum_ms: of('wait_sum_ms'),
    wait_max_ms: Math.max(0, ...all.map((stats) => stats.wait_max_ms)),
    finished: of('finished'),
    failed: of('failed'),
    failed_attempts: of('failed_attempts'),
    backlog: of('backlog'),
  };
}

/**
 * The numbers of each period. A kind without any activity has zeros.
 * @param {Trends} trends
 * @param {string} [kind] All kinds together, if there is none.
 */
export function periodsOf(trends, kind) {
  const chosen = Object.entries(trends.kinds).filter(([name]) => kind === undefined || name === kind);
  return Array.from({ length: trends.periods }, (_, index) => sum(chosen.map(([, periods]) => periods[index])));
}

/**
 * @param {Page} page
 * @param {Trends} trends
 * @param {string} [kind]
 */
function charts(page, trends, kind) {
  const periods = periodsOf(trends, kind);
  const total = { ...sum(periods), backlog: Math.max(...periods.map((stats) => stats.backlog)) };
  const timeline = { firstUnixMs: trends.first_unix_ms, periodMs: trends.period_ms, periods, total, name: `Last ${spanOf(page)}` };
  return [
    h('div.charts', CHARTS.map((chart) => barChart(page, chart, timeline))),
    h('p.more', 'Times are in UTC, and the last period has not ended. To read a value, point at a bar, touch it, or use the arrow keys.',
      !trends.from_store && ' Without a store, the charts lack the work of nodes that have stopped or do not answer.'),
  ];
}

/**
 * @param {Page} page
 * @param {Poll<Trends>} trends
 * @param {string} [kind]
 */
export function trendsSection(page, trends, kind) {
  const links = ['hour', 'day'].map((span) => h('a.button', {
    href: href(kind ? 'kind' : 'kinds', { name: kind, window: span }),
    'aria-current': span === spanOf(page) && 'true',
  }, `Last ${span}`));
  return section('trends', kind ? 'Trends' : 'All kinds',
    h('nav.switch', { 'aria-label': 'Period of the charts' }, links),
    pollStatus(trends, 'The charts'),
    trends.value && charts(page, trends.value, kind));
}
