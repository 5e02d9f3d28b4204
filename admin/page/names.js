// The view of names, locks and groups. Its filters and page are in the URL.

/** @import { Content, NameInfo, NamePage, NameUse, Page, Query, Row, View } from './types.js' */
import { get } from './api.js';
import { h } from './dom.js';
import { age } from './labels.js';
import { advice, choice, clock, count, filters, href, joined, nodeLink, number, quiet, table, textField, title } from './parts.js';

const PAGE = 50;
const KINDS = [['', 'any'], ['name', 'names'], ['lock', 'locks'], ['group', 'groups'], ['member', 'members of groups']];

const COLUMNS = [
  { name: 'Name', look: 'lead' },
  { name: 'Kind', look: 'aside' },
  { name: 'Held by', label: 'held by', look: 'line holders' },
  { name: 'Since, UTC', label: 'since (UTC):', look: 'line' },
  { name: 'Waiting', label: 'waiting:', look: 'line' },
];

/** @param {NameUse} use */
const nodeOf = ({ node, reachable }) => [nodeLink(node), !reachable && h('strong', ' (unreachable)')];

/** @param {NameInfo} info */
const membersLink = ({ name, scope, holders }) =>
  h('a', { href: href('names', { name, kind: 'member', scope }) }, count(holders.reduce((sum, holder) => sum + holder.count, 0), 'member'));

/** @type {(info: NameInfo, now: number) => Row} */
function row(info, now) {
  const { name, kind, scope, holders, waiters } = info;
  const since = Math.min(...holders.map((holder) => holder.since_unix_ms));
  return {
    key: JSON.stringify([name, kind === 'group', scope]),
    look: holders.some(({ reachable }) => !reachable) && 'unsure',
    cells: [
      [h('bdi', name), ' ', scope && h('span.note', 'in the scope ', h('bdi', scope))],
      kind,
      h('span', holders.length ? [kind === 'group' && [membersLink(info), ' on '], joined(holders.map(nodeOf))] : quiet('no node')),
      holders.length > 0 && [clock(since), ' ', h('span.note', `${age(now - since)} ago`)],
      waiters.map((waiter) =>
        h('div', `${number(waiter.count)} on `, nodeOf(waiter), quiet(` for ${age(now - waiter.since_unix_ms)}`))),
    ],
  };
}

/** @type {(names: NameInfo[], now: number) => Content} */
export const nameTable = (names, now) => h('div.names', table('Names', COLUMNS, names.map((info) => row(info, now))));

/**
 * Explains a name, a lock or a group, in the place of a task's explanation.
 * @param {NameInfo} info
 */
export const nameCard = (info) => h('div.card', { key: `${info.kind} ${info.scope}` },
  h('p.why', h('bdi', info.why.text)), advice(info.why),
  info.kind === 'group' && h('p.more', 'List its ', membersLink(info)));

/**
 * The entries for a search that has found no task. A failure must not hide that result.
 * @param {Query} query
 * @returns {Promise<NamePage | null>}
 */
export const findNames = (query) => get('names', { ...query, limit: PAGE }).catch(() => null);

/** @type {(page: Page, data: NamePage) => Content} */
function listing({ query, now }, { seen_by, total, locks, groups, names, next, scopes, unreachable }) {
  const onclick = () => document.getElementById('listed')?.focus();
  /** @type {(text: string, after: string | null) => Content} */
  const link = (text, after) => h('a.button', { key: text, href: href('names', { ...query, after }), onclick }, text);
  const totals = query.kind ? count(total, query.kind)
    : `${count(total - locks - groups, 'name')}, ${count(locks, 'lock')} and ${count(groups, 'group')}`;
  const unjoined = query.scope && !scopes.includes(query.scope);
  return [
    h('p.listed', { id: 'listed', tabindex: -1 }, names.length < total && `${number(names.length)} of `, totals,
      query.name && [' of ', h('bdi', query.name)], ', as ', h('bdi', seen_by), ' sees it'),
    unreachable.length > 0 &&
      h('p.card.unanswered', 'Names may be missing or out of date: ', h('bdi', seen_by), ' cannot reach ', joined(unreachable.map(nodeLink)), '.'),
    names.length > 0 && nameTable(names, now),
    total === 0 && h('p.card.empty', unjoined ? 'This node has not joined the scope: ask a node that has. ' : 'No name, lock or group matches. ',
      h('a', { href: href('names') }, 'Show all names')),
    (query.after || next) && h('nav.pager', { 'aria-label': 'Pages' }, query.after && link('First', null), next && link('Next', next)),
  ];
}

/** @type {View<NamePage>} */
export const names = {
  name: () => 'Names',
  load: ({ query: { prefix, name, kind, scope, after } }) => get('names', { prefix, name, kind, scope, after, limit: PAGE }),
  render(page) {
    const { query, data } = page;
    // The form has no field for the cursor or the group, so another filter drops both.
    const form = { ...page, query: { ...query, after: undefined, name: undefined } };
    const scopes = (data?.scopes ?? []).map((scope) => [scope, scope]);
    return [
      title('Names'),
      filters(form,
        textField(query, 'prefix', 'Name begins with'),
        choice(query, 'kind', 'Kind', KINDS),
        (scopes.length > 0 || query.scope) && choice(query, 'scope', 'Scope', [['', 'any'], ...scopes])),
      data ? listing(page, data) : page.instead,
    ];
  },
};
