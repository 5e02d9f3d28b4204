// The counts of each kind: as a table on the first screen, and as the views of all kinds and of one.

/** @import { Content, CountedState, KindCounts, Page, Poll, Target, Trends, View } from './types.js' */
import { sparkline } from './chart.js';
import { h } from './dom.js';
import { NEWEST_FIRST, age, kindLink } from './labels.js';
import { capital, count, duration, href, number, quiet, section, state, table, title } from './parts.js';
import { pauseButton, pauseDetails, pauseOf } from './pauses.js';
import { identifier } from './text.js';
import { toast } from './toast.js';
import { loadTrends, periodsOf, trendsSection } from './trends.js';

/** @typedef {Page<{trends: Poll<Trends>}>} KindsPage */

const ON_FIRST_SCREEN = 10;
const MIN_SPARKLINE_PERIODS = 5;
/** @type {CountedState[]} */
const MAIN_STATES = ['waiting', 'running', 'sleeping', 'held', 'failed'];
/** @type {CountedState[]} */
const ALL_STATES = [...MAIN_STATES, 'paused', 'finished', 'cancelled'];

/** @type {(name: string, counts: KindCounts, counted: CountedState) => Content} */
function countLink(name, counts, counted) {
  const tasks = counts[counted];
  const order = ['failed', 'finished', 'cancelled'].includes(counted) ? NEWEST_FIRST : {};
  // Zero stays a link, so that it keeps the focus when the number changes.
  return h('a.count', {
    key: 'count',
    href: href('tasks', { kind: name, state: counted, ...order }),
    class: tasks === 0 ? 'zero' : counted === 'failed' && 'failed',
    tabindex: tasks === 0 && -1,
    'aria-label': `${number(tasks)} ${counted}: ${name}`,
  }, number(tasks));
}

/** @type {(name: string, counts: KindCounts) => Content} */
function oldestWait(name, { oldest_wait_ms: ms }) {
  const link = href('tasks', { kind: name, state: 'waiting', sort: 'time' });
  return h('a.count', { key: 'count', href: link, class: ms === null && 'zero', tabindex: ms === null && -1 }, ms === null ? 'none' : age(ms));
}

/** @param {Page} page */
const countsOf = ({ overview }) => Object.entries(overview?.kinds ?? {});

/** @param {Page} page */
function backlogWarning({ overview }) {
  return overview?.backlog_unknown &&
    h('p.card.unanswered', 'The store or the queue did not answer, so its waiting, sleeping and ended tasks are not counted.');
}

/**
 * The sparklines begin with the first activity, or those of a new cluster would be nearly empty.
 * @param {Trends} [trends]
 * @returns {{heading: string, cell: (name: string) => Content}}
 */
function backlogColumn(trends) {
  if (!trends) return { heading: 'Backlog', cell: () => null };
  const firstActive = periodsOf(trends).findIndex((stats) => Object.values(stats).some(Boolean));
  const shown = Math.max(MIN_SPARKLINE_PERIODS, trends.periods - Math.max(0, firstActive));
  return {
    heading: `Backlog, ${duration(shown * trends.period_ms)}`,
    cell(name) {
      const periods = periodsOf(trends, name).slice(-shown);
      const values = periods.map((stats) => stats.backlog);
      // Nodes may not have reported the current period yet, which would look like an empty queue.
      if (!Object.values(periods[shown - 1]).some(Boolean)) values[shown - 1] = values[shown - 2];
      return sparkline(values, `From ${number(values[0])} to ${number(values[shown - 1])}, peak ${number(Math.max(...values))}`);
    },
  };
}

/**
 * @param {KindsPage} page
 * @param {[string, KindCounts][]} listed
 * @param {{commands?: boolean}} [options]
 */
function kindTable(page, listed, { commands } = {}) {
  const backlog = backlogColumn(page.data?.trends.value);
  const columns = [
    { name: 'Kind', look: 'lead' },
    ...[...MAIN_STATES, 'oldest wait'].map((label) => ({ name: capital(label), label, look: 'figure' })),
    { name: backlog.heading, look: 'aside' },
    ...(commands ? [{ name: 'Commands', look: 'commands' }] : []),
  ];
  const rows = listed.map(([name, counts]) => ({
    key: name,
    cells: [
      h('span', kindLink(name), ' ', pauseOf(page, { type: 'kind', name }) && state('paused')),
      ...MAIN_STATES.map((counted) => countLink(name, counts, counted)),
      oldestWait(name, counts),
      backlog.cell(name),
      ...(commands ? [pauseButton(page, { type: 'kind', name })] : []),
    ],
  }));
  return [backlogWarning(page), h('div.kinds', rows.length ? table('Kinds', columns, rows) : h('p.card.empty', 'No node has registered a kind.'))];
}

/**
 * The busiest kinds, for the first screen. They stay in the order of their names, so that rows do not jump.
 * @param {KindsPage} page
 */
export function kindsSection(page) {
  const all = countsOf(page);
  /** @param {[string, KindCounts]} entry */
  const size = ([, counts]) => MAIN_STATES.reduce((total, counted) => total + counts[counted], 0);
  const busiest = [...all].sort((a, b) => size(b) - size(a)).slice(0, ON_FIRST_SCREEN);
  return section('kinds', 'Kinds', kindTable(page, all.filter((entry) => busiest.includes(entry))),
    all.length > busiest.length && h('p.more', h('a', { href: href('kinds') }, `All ${count(all.length, 'kind')}`)));
}

/** @type {View<{trends: Poll<Trends>}>} */
export const kinds = {
  name: () => 'Kinds',
  overviewAgeMs: 0,
  load: async (route) => ({ trends: loadTrends(route) }),
  render: (page) => [
    title('Kinds'),
    page.data ? [kindTable(page, countsOf(page), { commands: true }), trendsSection(page, page.data.trends), toast(page)] : page.instead,
  ],
};

/** @type {(name: string, counts: KindCounts) => Content} */
function tiles(name, counts) {
  /** @type {(term: string, value: Content) => Content} */
  const tile = (term, value) => h('div', h('dt', capital(term)), h('dd', value));
  return [
    h('dl.card.tiles', ALL_STATES.map((counted) => tile(counted, countLink(name, counts, counted))), tile('oldest wait', oldestWait(name, counts))),
    h('p.links',
      h('a', { href: href('tasks', { kind: name, ...NEWEST_FIRST }) }, 'All tasks of this kind'),
      counts.parked > 0 && h('a.failed', { href: href('tasks', { kind: name, failing: true }) }, `${number(counts.parked)} parked or quarantined`),
      counts.waiting > counts.startable && quiet(`A pause, limit or rate holds back ${count(counts.waiting - counts.startable, 'waiting task')}.`)),
  ];
}

/** @type {typeof kinds} */
export const kind = {
  ...kinds,
  name: ({ name }) => name || 'Kinds',
  render(page) {
    const { name } = page.query;
    if (!name) return kinds.render(page);
    /** @type {Target} */
    const target = { type: 'kind', name };
    const [counts, pause] = [new Map(countsOf(page)).get(name), pauseOf(page, target)];
    return [
      h('p.above', 'Kind'),
      h('div.spread', title(identifier(name)), page.data && pauseButton(page, target)),
      !page.data ? page.instead : [
        pause && h('div.card.pause', h('p.why', state('paused', 'This kind is paused in the whole cluster')), pauseDetails(pause, page.now)),
        backlogWarning(page),
        counts ? tiles(name, counts) : h('p.card.empty', 'This kind has no counts: no node runs it, or it belongs to the library. ',
          h('a', { href: href('tasks', { kind: name }) }, 'Look for its tasks')),
        trendsSection(page, page.data.trends, name),
        toast(page),
      ],
    ];
  },
};
