// The frame of the page: routes, the token, and whether the data is fresh.
//
// A view is `{name(query), load(page), render(page), overviewAgeMs}`. `load` fetches its data; `render` describes it,
// and shows `page.instead` while there is none.

import { Refusal, get, hasToken, setToken } from './api.js';
import { h, patch, say } from './dom.js';
import { history as historyView } from './history.js';
import { keys } from './keys.js';
import { kind, kinds } from './kinds.js';
import { Live } from './live.js';
import { names } from './names.js';
import { node } from './node.js';
import { overview } from './overview.js';
import { capital, clock, count, href, title } from './parts.js';
import { schedules } from './schedules.js';
import { forgetDataToken } from './task-data.js';
import { task } from './task.js';
import { tasks } from './tasks.js';
import { sentence } from './text.js';

const VIEWS = new Map([['', overview], ['tasks', tasks], ['task', task], ['node', node], ['history', historyView],
  ['kinds', kinds], ['kind', kind], ['keys', keys], ['names', names], ['schedules', schedules]]);
const NOWHERE = {
  name: () => 'No such page',
  load: async () => ({}),
  render: () => [title('No such page'), h('p', h('a', { href: href('') }, 'Go to the overview'))],
};
// Most views need the overview only for the names of the cluster and its nodes.
const OVERVIEW_AGE_MS = 10000;
const SPOKEN_APART_MS = 15000;

const main = document.getElementById('main');
const live = new Live(refresh);

/** The present route: `{path, query, view, key, memory, data, loadedAt, refusal}`. */
let route;
let rights = null;
let seen = { overview: null, at: -Infinity, skewMs: 0 };
/** The refusal of the last refresh, if older data stays on the screen. */
let stale = null;
/** The token form is open: `{complaint}`. */
let locked = null;
/** Counts the tokens that were given up. @type {number} */
let locks = 0;
let spoken = { needsYou: null, at: -Infinity };

function navigate() {
  const [, path, search] = location.hash.match(/^#?\/?([^?]*)\??(.*)$/s);
  const query = Object.fromEntries(new URLSearchParams(search));
  const view = VIEWS.get(path) ?? NOWHERE;
  const key = `${path} ${view.name(query)}`;
  // Another filter or order keeps the rows until the new ones are there, and the focus where it is.
  const arrived = route && route.key !== key;
  route = route?.key === key ? { ...route, query } : { path, query, view, key, memory: {} };
  if (arrived) document.getElementById('dialog').close();
  render();
  if (arrived) focusTitle();
  live.now();
}

function focusTitle() {
  main.querySelector('h1').focus({ preventScroll: true });
  scrollTo(0, 0);
}

async function refresh() {
  const asked = route;
  const locksBefore = locks;
  const due = performance.now() - seen.at >= (asked.view.overviewAgeMs ?? OVERVIEW_AGE_MS);
  try {
    const loading = asked.view.load({ ...asked, now: Date.now() + seen.skewMs, redraw: render });
    // A refusal waits for the other answers, so that no request outlives its refresh.
    const answers = await Promise.allSettled([loading, due && get('overview'), rights ?? get('rights')]);
    // Late answers would give the next token the rights of the last one.
    if (locks !== locksBefore) return;
    const [data, overview, granted] = answers.map(({ value }) => value);
    if (overview) seen = { overview, at: performance.now(), skewMs: overview.now_unix_ms - Date.now() };
    rights = granted ?? null;
    const failed = answers.find(({ reason }) => reason);
    if (failed) throw failed.reason;
    Object.assign(asked, { data, loadedAt: Date.now() + seen.skewMs, refusal: null });
    if (stale) say('The node answers again.');
    stale = null;
    speak();
  } catch (error) {
    if (!(error instanceof Refusal)) throw error;
    if (error.status === 401) return lock(hasToken() && 'The node does not accept this token.');
    if ([400, 403, 404].includes(error.status) && error.word !== 'no_answer') {
      Object.assign(asked, { data: null, refusal: error });
      stale = null;
    } else {
      if (!stale) say('The node does not answer. The page is out of date.');
      stale = error;
    }
  }
  render();
}

/** Tells a screen reader how many things need a person, when that changes, and not often. */
function speak() {
  const needsYou = seen.overview.needs_you;
  spoken.needsYou ??= needsYou;
  if (needsYou === spoken.needsYou || performance.now() - spoken.at < SPOKEN_APART_MS) return;
  spoken = { needsYou, at: performance.now() };
  say(needsYou ? `${count(needsYou, 'thing needs', 'things need')} you.` : 'Nothing needs you any more.');
}

function lock(complaint) {
  live.stop();
  setToken(null);
  forgetDataToken();
  document.getElementById('dialog').close();
  locked = { complaint };
  locks += 1;
  rights = stale = null;
  seen = { overview: null, at: -Infinity, skewMs: 0 };
  route = { ...route, data: null, memory: {} };
  render();
  document.getElementById('token').focus();
}

function unlock(event) {
  event.preventDefault();
  const token = document.getElementById('token').value.trim();
  // A header cannot carry other characters.
  if (!/^[ -~]+$/.test(token)) return lock('A token consists of ASCII letters, digits and punctuation.');
  setToken(token);
  locked = null;
  render();
  focusTitle();
  live.start();
}

function tokenForm({ complaint }) {
  // The field has no name, so that no submission could ever put it into a URL.
  return h('form.card.token', { onsubmit: unlock },
    title('Enter a token'),
    h('p.quiet', { id: 'token-hint' }, 'The read token shows the cluster; the change token also allows commands. The browser keeps the token until you close this tab.'),
    h('label', 'Token', h('input', {
      id: 'token', type: 'password', required: '', autocomplete: 'current-password',
      'aria-invalid': complaint && 'true', 'aria-describedby': complaint ? 'token-complaint' : 'token-hint',
    })),
    complaint && h('p.failed', { id: 'token-complaint' }, complaint),
    h('button.primary', { type: 'submit' }, 'Show the cluster'));
}

function staleNotice() {
  const who = seen.overview ? h('bdi', seen.overview.seen_by) : 'The node';
  return h('p.stale', { id: 'stale' },
    h('strong', stale.status ? sentence(capital(stale.message)) : [who, ' does not answer.']),
    route.data && [' The page shows the state at ', clock(route.loadedAt), ' UTC.'],
    ' The page keeps retrying; any other node can answer too.');
}

function bar(held) {
  const link = (path, text) => h('a', { href: href(path), 'aria-current': route.path === path && 'page' }, text);
  const [tone, text] = stale ? ['bad', 'Out of date']
    : held ? ['warn', 'Paused for selected text']
    : live.streaming ? ['good', 'Live'] : ['over', 'Every 2 s'];
  return h('div.bar',
    h('p.brand', h('bdi', seen.overview?.cluster ?? 'handover')),
    !locked && [
      h('nav', { 'aria-label': 'Views' }, link('', 'Overview'), link('tasks', 'Tasks'), link('kinds', 'Kinds'),
        link('keys', 'Keys'), link('names', 'Names'), link('schedules', 'Schedules'), link('history', 'History')),
      h('p.connection',
        (seen.overview || stale) && h('span.state', { key: 'state', id: 'connection', class: tone }, text),
        hasToken() && h('button.plain', { type: 'button', onclick: () => lock() }, rights?.change === false ? 'Read only: switch token' : 'Forget token')),
    ]);
}

function render() {
  const page = {
    ...route,
    rights,
    overview: seen.overview,
    now: Date.now() + seen.skewMs,
    instead: route.refusal ? h('p.card.trouble', sentence(capital(route.refusal.message))) : !stale && h('p.loading', 'Loading…'),
    redraw: render,
    refresh() {
      // A command may have changed the pauses, which the overview has.
      seen.at = -Infinity;
      render();
      live.now();
    },
    filter(query) {
      history.replaceState(null, '', href(route.path, query));
      navigate();
    },
  };
  const focused = document.activeElement;
  const held = patch(main, locked ? [tokenForm(locked)]
    : [stale && staleNotice(), h('div.view', { key: route.key, class: stale && 'old' }, route.view.render(page))]);
  patch(document.getElementById('bar'), [bar(held)]);
  // The focused row has gone: without this, a screen reader would begin again at the top of the page.
  if (!focused.isConnected) main.querySelector('h1').focus({ preventScroll: true });
  const { cluster, needs_you: needsYou } = seen.overview ?? {};
  const name = [locked ? 'Token' : route.view.name(route.query), cluster, 'handover'].filter(Boolean).join(' · ');
  const full = (stale ? '(out of date) ' : needsYou ? `(${needsYou}) ` : '') + name;
  if (document.title !== full) document.title = full;
}

function followVisibility() {
  if (document.hidden) live.stop();
  else if (!locked) live.start();
}

// The fragment belongs to the routes, so the link must not change it.
document.getElementById('skip').onclick = (event) => {
  event.preventDefault();
  focusTitle();
};
addEventListener('hashchange', navigate);
document.addEventListener('visibilitychange', followVisibility);
navigate();
followVisibility();
