// Words and elements that several views share.

import { search } from './api.js';
import { h, say } from './dom.js';
import { prose } from './text.js';

export const number = (n) => n.toLocaleString('en');
export const count = (n, one, many = `${one}s`) => `${number(n)} ${n === 1 ? one : many}`;
export const capital = (text) => text.charAt(0).toUpperCase() + text.slice(1);

export function duration(ms) {
  const units = [[86400e3, 'd', 2], [3600e3, 'h', 2], [60e3, 'min', 2], [1e3, 's', 1]];
  const [size, unit] = units.find(([size, , least]) => ms >= size * least) ?? [1, 'ms'];
  return `${Math.floor(Math.max(0, ms) / size)}\u00a0${unit}`;
}

/** The time of day in UTC, as logs and the program give it; with the date unless that is today. */
export function clock(unixMs) {
  const iso = new Date(unixMs).toJSON();
  if (!iso) return 'unknown';
  const today = iso.slice(0, 10) === new Date().toJSON().slice(0, 10);
  return h('time', { datetime: iso }, iso.slice(today ? 11 : 0, 19).replace('T', ' '));
}

export const href = (path, parameters) => `#/${path}${search(parameters)}`;
export const taskLink = (name) => h('a.name', { href: href('task', { name }) }, name);
export const nodeLink = (id) => h('a.name', { href: href('node', { id }) }, id);
export const quiet = (...content) => h('span.quiet', {}, content);
export const title = (...content) => h('h1', { tabindex: -1 }, content);
export const joined = (items, between = ', ') => items.map((item, i) => [i > 0 && between, item]);

export function section(id, heading, ...content) {
  return h('section', { key: id, id, 'aria-labelledby': `${id}-title` },
    h('h2', { id: `${id}-title` }, heading), content);
}

const TONES = {
  good: ['up', 'running', 'yes'],
  busy: ['joining', 'draining', 'leaving', 'stored', 'starting', 'moving', 'recovering', 'released', 'waiting'],
  asleep: ['sleeping'],
  warn: ['cordoned', 'paused', 'held', 'wait', 'unknown', 'silent'],
  bad: ['fencing', 'fenced', 'dead', 'parked', 'quarantined', 'failed', 'no'],
};

/** A word with a mark whose shape, and not only its colour, tells how things stand. */
export function state(word, text = word) {
  const tone = Object.keys(TONES).find((tone) => TONES[tone].includes(word)) ?? 'over';
  return h('span.state', { key: 'state', class: tone }, h('span', text));
}

const UNANSWERED = {
  gone: 'is down or unreachable',
  no_link: 'has no link to this node',
  timed_out: 'did not answer in time',
  moved: 'has just handed the task over',
};

/** Marks a task or a node that is only known from gossip. */
export function unanswered({ node, unanswered: why }) {
  return why && h('p.unanswered', h('strong', 'Last known. '), h('bdi', node), ` ${UNANSWERED[why] ?? 'did not answer'}.`);
}

/** A table of `rows`, each `{key, cells}`. The roles keep it a table where a phone lays it out as a list. */
export function table(label, columns, rows) {
  const head = columns.map(({ name, link, sorted, look }) =>
    h('th', { key: name, role: 'columnheader', scope: 'col', class: look, 'aria-sort': sorted },
      link ? h('a', { href: link }, name) : name));
  const cell = (content, i, cells) => h(i ? 'td' : 'th',
    { role: i ? 'cell' : 'rowheader', scope: !i && 'row', class: columns[i].look, 'data-label': columns[i].label,
      colspan: cells.length === 1 && columns.length },
    content);
  return h('table', { role: 'table', 'aria-label': label },
    h('thead', { role: 'rowgroup', class: columns.some(({ link }) => link) && 'sorts' }, h('tr', { role: 'row' }, head)),
    h('tbody', { role: 'rowgroup' },
      rows.map(({ key, look, cells }) => h('tr', { key, role: 'row', class: look }, cells.map(cell)))));
}

/** A list of `[term, value]` without the values that are unknown. */
export function facts(pairs) {
  return h('dl.facts', pairs.filter(([, value]) => value || value === 0)
    .map(([term, value]) => h('div', { key: term }, h('dt', term), h('dd', value))));
}

export async function copy({ currentTarget: button }) {
  const code = button.previousSibling;
  try {
    await navigator.clipboard.writeText(code.textContent);
    button.dataset.done = '';
    setTimeout(() => delete button.dataset.done, 1500);
    say('Copied.');
  } catch {
    // Plain HTTP has no clipboard.
    getSelection().selectAllChildren(code);
    say('The text is selected.');
  }
}

/** The next step of a `Why`, and its command. */
export function advice({ advice, command }) {
  return [
    advice && h('p.advice', prose(capital(advice))),
    command && h('p.command', h('code', command), h('button', { type: 'button', onclick: copy, 'aria-label': 'Copy the command' }, 'Copy')),
  ];
}

export function progress({ done, total, note }) {
  return [
    total > 0 ? `${number(done)} of ${number(total)}` : number(done),
    total > 0 && h('progress', { max: total, value: done, 'aria-hidden': 'true' }),
    note && h('bdi.note', note),
  ];
}

/** A form whose fields are parameters of the URL. */
export function filters(page, ...fields) {
  const apply = (event) => {
    event.preventDefault();
    const form = event.currentTarget;
    const values = [...form.elements].map(({ name, type, checked, value }) =>
      [name, type === 'checkbox' ? checked : value]);
    page.filter({ ...page.query, ...Object.fromEntries(values), offset: 0 });
  };
  return h('form.filters', { role: 'search', oninput: apply, onsubmit: apply }, fields);
}

export function textField(query, name, label) {
  return h('label.text', label, h('input',
    { name, type: 'search', value: query[name] ?? '', autocomplete: 'off', autocapitalize: 'off', spellcheck: 'false' }));
}

/** `options` are `[value, text]`; a value from the URL that is not among them is added. */
export function choice(query, name, label, options) {
  const value = query[name] ?? '';
  const all = options.some(([known]) => known === value) ? options : [...options, [value, value]];
  return h('label', label, h('select', { name, value }, all.map(([value, text]) => h('option', { key: value, value }, text))));
}

export function nodeChoice({ query, overview }) {
  return choice(query, 'node', 'Node', [['', 'any'], ...(overview?.nodes ?? []).map(({ node }) => [node, node])]);
}

export function checkbox(query, name, label) {
  return h('label.check', h('input', { name, type: 'checkbox', checked: query[name] === 'true' }), label);
}
