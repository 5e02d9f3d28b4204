// The history: of the cluster as a view, and of one task or node as a part of theirs.

import { get } from './api.js';
import { h } from './dom.js';
import { checkbox, choice, clock, filters, href, nodeChoice, nodeLink, number, table, taskLink, textField, title } from './parts.js';
import { sentence } from './text.js';

const FIRST = 200;
const MOST = 10000;

/** The kind of an entry, such as "moved". A kind without facts is a string in JSON. */
export const kindOf = ({ what }) => (typeof what === 'string' ? what : Object.keys(what)[0]);

const LABELS = { moves: 'moved', ordered: 'command' };

function label(entry) {
  const kind = kindOf(entry);
  const { twice, lock } = entry.what.conflict ?? {};
  const alarming = twice || ['crashed', 'failing', 'halted'].includes(kind);
  return h('span.tag', { class: alarming && 'failed' }, lock ? 'two holders' : twice ? 'run twice' : LABELS[kind] ?? kind);
}

const COLUMNS = [
  { name: 'Time, UTC', look: 'when' },
  { name: 'Event', look: 'tight' },
  { name: 'Recorded by', label: 'by', look: 'by' },
  { name: 'Details', look: 'wide' },
];

/** The entries, and how much is missing from them. `ofTask` leaves the task's name out. */
export function entries({ entries, total, complete_since_unix_ms: since, seen_by }, none, ofTask) {
  // The time of an entry is reckoned anew for each answer, so it cannot be a part of the key.
  const rows = entries.map((entry) => ({
    key: `${entry.node} ${entry.task} ${entry.text}`,
    cells: [clock(entry.at_unix_ms), label(entry), nodeLink(entry.node),
      [entry.task && !ofTask && [taskLink(entry.task), ' '], h('bdi', sentence(entry.text))]],
  }));
  return [
    rows.length ? table('History', COLUMNS, rows) : h('p.card.empty', none),
    h('p.more', rows.length < total && `The newest ${number(rows.length)} of ${number(total)} entries. `,
      'As ', h('bdi', seen_by), ' sees it; complete since ', clock(since), ' UTC.'),
  ];
}

const SPANS = [['', '48 hours'], ['600', '10 minutes'], ['3600', '1 hour'], ['21600', '6 hours'], ['86400', '24 hours']];

export const history = {
  name: () => 'History',
  load({ query: { since, task, node, conflicts, limit } }) {
    return get('history', { since, task, node, conflicts, limit: limit ?? FIRST });
  },
  render(page) {
    const { query, data } = page;
    const shown = data?.entries.length;
    return [
      title('History'),
      filters(page,
        textField(query, 'task', 'Full task or lock name'),
        choice(query, 'since', 'Period', SPANS),
        nodeChoice(page),
        checkbox(query, 'conflicts', 'Only conflicts')),
      !data ? page.instead : [
        h('p.listed', 'Whole cluster: ', sentence(data.totals.text)),
        entries(data, query.conflicts ? 'No conflict is recorded for this time.' : 'Nothing is recorded for this time.'),
        shown < Math.min(data.total, MOST) &&
          h('p.pager', h('a.button', { href: href('history', { ...query, limit: Math.min(MOST, 2 * shown) }) }, 'Show older entries')),
      ],
    ];
  },
};
