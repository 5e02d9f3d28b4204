// The view of the keys that are paused, have a rate, or have calls waiting for their turn.

/** @import { Overview, Page, Target, View } from './types.js' */
import { post } from './api.js';
import { h } from './dom.js';
import { askAndSubmit } from './form.js';
import { keyLink } from './labels.js';
import { ask, orderButton } from './orders.js';
import { number, quiet, state, table, title } from './parts.js';
import { pauseAll, pauseButton, pauseDetails, pauseOf } from './pauses.js';
import { toast } from './toast.js';

const MAX_REMEMBERED = 200;
const COLUMNS = [
  { name: 'Key', look: 'lead' },
  { name: 'State', look: 'aside' },
  { name: 'Rate', label: 'rate' },
  { name: 'Waiting calls', label: 'waiting calls', look: 'figure' },
  { name: 'Pause', look: 'wide' },
  { name: 'Commands', look: 'commands' },
];

/**
 * @param {string} [key] The dialog asks for a key if there is none.
 * @param {string} [present]
 */
function setRate(key, present) {
  const field = { name: 'rate', label: 'Rate, such as 10/s, 600/min or 1/5s', value: present };
  return askAndSubmit({
    question: key ? ['Set the rate of ', h('bdi', key)] : 'Set the rate of a key',
    text: ['In the whole cluster, tasks with this key start at this rate. It also replaces the rate that the code passes to ',
      h('code', 'Cx::throttle'), '. Starts and calls are counted separately.'],
    fields: key ? [field] : [{ name: 'key', label: 'Name of the key' }, field],
    yes: 'Set the rate',
  }, async (values) => {
    const change = { key: key ?? values.key.trim(), rate: values.rate.trim() };
    await post('controls/rate', change);
    return `The rate of ${change.key} is ${change.rate}.`;
  });
}

/** @param {string} key */
async function removeRate(key) {
  const sure = await ask({
    question: ['Remove the rate of ', h('bdi', key), '?'],
    text: h('p', 'Tasks with this key then start as soon as there is capacity. Throttled calls return to the rate in the code.'),
    no: 'Keep it',
    yes: 'Remove the rate',
  });
  if (!sure) return null;
  await post('controls/rate', { key, rate: 'off' });
  return `The rate of ${key} is removed.`;
}

/**
 * @param {Page} page
 * @param {Overview} overview
 */
function keyRows(page, { controls, throttles }) {
  if (!controls) return [];
  // Nodes report a throttle only while calls wait. Its row must not vanish between two calls.
  const codeRates = (page.memory.codeRates ??= new Map());
  if (codeRates.size > MAX_REMEMBERED) codeRates.clear();
  for (const { key, rate } of throttles) codeRates.set(key, rate);
  const rates = new Map(Object.entries(controls.rates));
  const names = new Set([...Object.keys(controls.paused_keys), ...rates.keys(), ...codeRates.keys()]);
  return [...names].sort().map((key) => {
    /** @type {Target} */
    const target = { type: 'key', name: key };
    const [pause, rate, codeRate] = [pauseOf(page, target), rates.get(key), codeRates.get(key)];
    return {
      key,
      cells: [
        keyLink(key),
        pause ? state('paused') : state('running', 'active'),
        [rate ?? codeRate ?? quiet('none'), ' ', codeRate && h('span.note', rate ? `replaces ${codeRate}` : 'from the code')],
        number(throttles.find((throttle) => throttle.key === key)?.waiting ?? 0),
        pause && pauseDetails(pause, page.now),
        [
          rate && orderButton(page, { label: 'Remove rate…', subject: key, run: () => removeRate(key) }),
          orderButton(page, { label: 'Set rate…', subject: key, run: () => setRate(key, rate ?? codeRate) }),
          pauseButton(page, target),
        ],
      ],
    };
  });
}

/** @type {View<object>} */
export const keys = {
  name: () => 'Keys',
  overviewAgeMs: 0,
  load: async () => ({}),
  render(page) {
    if (!page.data || !page.overview) return [title('Keys'), page.instead];
    const rows = keyRows(page, page.overview);
    return [
      h('div.spread', title('Keys'), h('div.orders',
        orderButton(page, { label: 'Set a rate…', run: () => setRate() }),
        orderButton(page, { label: 'Pause a key…', run: () => pauseAll({ type: 'key', name: '' }) }))),
      h('p.listed', 'A key groups tasks or calls, such as those of one customer or provider. Keys with a pause, a rate or waiting calls are listed.'),
      rows.length ? table('Keys', COLUMNS, rows) : h('p.card.empty', 'No key is paused or has a rate, and no call is waiting.'),
      toast(page),
    ];
  },
};
