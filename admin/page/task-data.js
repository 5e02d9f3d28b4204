// A task's arguments, output and state. They may hold secrets, so only a click fetches them.

/** @import { Page } from './types.js' */
import { getText } from './api.js';
import { h, say } from './dom.js';
import { askAndSubmit, isBadInput } from './form.js';
import { indentedFields } from './json.js';
import { capital, clock, copy, section } from './parts.js';
import { messageOf, sentence } from './text.js';

const FIELDS = [['args', 'Arguments'], ['output', 'Output'], ['state', 'State']];

/**
 * Sent for data only, and never stored. The page's own token serves all other requests.
 * @type {string | undefined}
 */
let dataToken;

export function forgetDataToken() {
  dataToken = undefined;
}

/**
 * Fetches the data, and asks for the data token if necessary.
 * @param {Page} page
 * @returns {Promise<string | null>} Null if the user has backed out.
 */
async function fetchData({ query: { name }, rights }) {
  /** @param {string} [token] */
  const fetchWith = (token) => getText('task/data', { name }, token);
  if (rights?.data) return fetchWith();
  try {
    if (dataToken) return await fetchWith(dataToken);
  } catch (error) {
    if (!isBadInput(error)) throw error;
    forgetDataToken();
  }
  return askAndSubmit({
    question: 'Enter the data token',
    text: 'Task data has a token of its own. Your present token stays in use for everything else. The page forgets the data token when you reload it.',
    // A header cannot carry other characters.
    fields: [{ name: 'token', label: 'Data token', attributes: { type: 'password', pattern: '[ -~]+', title: 'ASCII letters, digits and punctuation' } }],
    yes: 'Show the data',
  }, async ({ token }) => {
    const json = await fetchWith(token.trim());
    dataToken = token.trim();
    return json;
  });
}

/** @param {Page} page */
async function load(page) {
  const { memory } = page;
  const began = Date.now();
  try {
    const json = await fetchData(page);
    if (json === null) return;
    memory.taskData = { fields: indentedFields(json), notes: JSON.parse(json).notes, unixMs: page.now + Date.now() - began };
    memory.taskDataError = undefined;
  } catch (error) {
    memory.taskDataError = capital(messageOf(error));
  }
  say(memory.taskDataError ?? 'The data is shown.');
  page.redraw();
}

/**
 * @param {string} heading
 * @param {string} [json]
 */
function block(heading, json) {
  return json && h('div.card.json', { key: heading }, h('h3', heading),
    h('pre', { tabindex: 0, role: 'region', 'aria-label': heading }, json),
    h('button.plain', { type: 'button', onclick: copy, 'aria-label': `Copy the ${heading.toLowerCase()}` }, 'Copy'));
}

/** @param {Page} page */
export function dataSection(page) {
  if (!page.rights?.data_enabled) {
    return section('data', 'Data', h('p.card.empty', 'Arguments, output and state may hold secrets, so they are off until the service allows them with ',
      h('code', 'Admin::show_data'), '.'));
  }
  const { taskData: data, taskDataError: error } = page.memory;
  const hide = () => {
    page.memory.taskData = undefined;
    document.getElementById('load-data')?.focus();
    page.redraw();
  };
  return section('data', 'Data',
    h('div.links',
      h('button', { id: 'load-data', type: 'button', onclick: () => load(page) }, data ? 'Reload data' : 'Show data'),
      data && h('button', { type: 'button', onclick: hide }, 'Hide data'),
      h('p.quiet', data ? ['Loaded at ', clock(data.unixMs), ' UTC'] : 'Arguments, output and state as JSON. They may hold secrets.')),
    error && h('p.card.trouble', sentence(error)),
    data && [
      h('div.blocks', FIELDS.map(([field, heading]) => block(heading, data.fields.get(field)))),
      data.notes.map((note) => h('p.more', sentence(capital(note)))),
    ]);
}
