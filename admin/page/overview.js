// The first screen. It is read from the top, and stops being interesting as early as possible.

import { h } from './dom.js';
import { kinds, kindsSection } from './kinds.js';
import { advice, capital, clock, count, duration, href, nodeLink, number, quiet, section, state, table, taskLink, title, unanswered } from './parts.js';
import { pauseCards } from './pauses.js';
import { sentence } from './text.js';
import { toast } from './toast.js';

function trouble({ task, node, why, alike }) {
  const others = task
    ? h('a', { href: href('tasks', { failing: true }) }, `${count(alike, 'more task')} with the same reason`)
    : `${count(alike, 'more node')} with the same reason`;
  return h('li.card.trouble', { key: `${task} ${task ? '' : node} ${why.reason}` },
    h('h3', task ? [taskLink(task), node && quiet(' on ', nodeLink(node))] : node ? nodeLink(node) : 'The cluster'),
    h('p.why', sentence(why.text)),
    advice(why),
    alike > 0 && h('p.quiet', others));
}

function troubles({ troubles, needs_you }) {
  const unlisted = needs_you - troubles.reduce((sum, { alike }) => sum + 1 + alike, 0);
  return section('needs-you', 'Needs you', h('ul.cards', troubles.map(trouble)),
    unlisted > 0 && h('p.more', h('a', { href: href('tasks', { failing: true }) }, `${number(unlisted)} more`)));
}

const COLUMNS = [
  { name: 'Node', look: 'lead' },
  { name: 'Revision', label: 'rev' },
  { name: 'State', look: 'aside' },
  { name: 'Tasks', label: 'tasks', look: 'figure' },
  { name: 'Longest step', label: 'longest step', look: 'figure' },
  { name: 'Stop it now?', label: 'stop it now?', look: 'wide' },
];

function nodeRow(info) {
  const { longest_step: step, drain } = info.report ?? {};
  return {
    key: info.node,
    look: info.unanswered && 'unsure',
    cells: [
      nodeLink(info.node),
      h('bdi', info.revision ?? 'unknown'),
      [state(info.gone ?? info.state), drain && quiet(` ${number(drain.done)}\u00a0of\u00a0${number(drain.total)}`)],
      number(info.tasks),
      step ? duration(step.step_ms) : quiet(info.report ? 'none' : 'unknown'),
      [state(info.stop, sentence(info.stop_text)), unanswered(info)],
    ],
  };
}

export const overview = {
  name: () => 'Overview',
  overviewAgeMs: 0,
  load: kinds.load,
  render(page) {
    const { overview: seen, data, instead } = page;
    if (!data) return [title('Overview'), instead];
    // The verdict ends the summary, where a long list of counts would bury it.
    const [verdict, ...counts] = seen.summary.split('; ').reverse();
    return [
      h('p.above', clock(seen.now_unix_ms), ' UTC, ', seen.view),
      h('div.headline', title(verdict), h('p.why', counts.join('; '))),
      seen.deploy && h('p.standing.deploy', state('moving', capital(seen.deploy))),
      seen.troubles.length > 0 && troubles(seen),
      pauseCards(page),
      kindsSection(page),
      section('nodes', 'Nodes', table('Nodes', COLUMNS, seen.nodes.map(nodeRow))),
      section('last-hour', 'Last hour',
        h('p', { class: seen.last_hour.twice > 0 && 'failed' }, sentence(capital(seen.last_hour.text))),
        h('p.links',
          h('a', { href: href('history', { since: 3600 }) }, 'History of the last hour'),
          h('a', { href: href('history', { conflicts: true }) }, 'Was anything run twice?'))),
      toast(page),
    ];
  },
};
