// Buttons that change the cluster, and the dialog that asks first.

import { h, patch, say } from './dom.js';
import { sentence } from './text.js';

const READ_ONLY = 'This token is read-only. Enter the change token to send commands.';
const OUTCOME_MS = 20000;

/**
 * A row of buttons, each `{label, run, unless, danger}`. `run` resolves to the outcome in words, or to nothing if
 * the person has backed out; `unless` is a reason why the order makes no sense now.
 */
export function orders(page, buttons) {
  const outcome = page.rights?.change ? lastOutcome(page) : { text: READ_ONLY };
  return h('div.orders', { role: 'group', 'aria-label': 'Commands' }, buttons.map((order) => orderButton(page, order)),
    outcome && h('p.outcome', { key: 'outcome', class: outcome.failed && 'failed' }, sentence(outcome.text)));
}

/**
 * One such button. Its view must show `lastOutcome`.
 * @param {import('./types.js').Page} page
 * @param {import('./types.js').Command} order
 */
export function orderButton(page, order) {
  const { memory } = page;
  const forbidden = !page.rights?.change && READ_ONLY;
  const tell = (text, failed) => {
    memory.outcome = text && { text, failed, at: Date.now() };
    if (text) say(text);
    page.refresh();
  };
  const press = async ({ label, run, unless }) => {
    if (memory.ordering) return;
    if (forbidden || unless) return tell(forbidden || unless);
    memory.ordering = true;
    try {
      tell(await run(tell));
    } catch (error) {
      const unsure = error.word === 'no_answer' ? ' The command may still have been carried out.' : '';
      tell(`${label.replace('…', '')}: ${error.message}${unsure}`, true);
    } finally {
      memory.ordering = false;
    }
  };
  // With `disabled`, a button would lose the focus at the moment when its order takes effect.
  return h('button', {
    key: order.key ?? order.label,
    type: 'button',
    class: order.danger && 'danger',
    title: forbidden || order.unless,
    'aria-label': order.subject && `${order.label} ${order.subject}`,
    'aria-disabled': (forbidden || order.unless) && 'true',
    onclick: () => press(order),
  }, order.label);
}

export function lastOutcome({ memory }) {
  // A refusal stays until the next order. Other outcomes would come to contradict the task's state.
  const lasts = memory.ordering || memory.outcome?.failed || Date.now() - memory.outcome?.at < OUTCOME_MS;
  return lasts && memory.outcome;
}

/**
 * Asks in a modal dialog. Resolves to the values of its fields, or to null for "no".
 * @param {{question: unknown, text: unknown, fields?: unknown, yes: string | false, no: string, danger?: boolean}} content
 * @returns {Promise<Record<string, string> | null>}
 */
export function ask({ question, text, fields, yes, no, danger }) {
  const dialog = document.getElementById('dialog');
  return new Promise((resolve) => {
    let answer = null;
    const onsubmit = (event) => {
      event.preventDefault();
      answer = Object.fromEntries(new FormData(event.currentTarget));
      dialog.close();
    };
    dialog.replaceChildren();
    // "No" comes first and gets the focus, so that Enter pressed twice destroys nothing.
    patch(dialog, [h('form', { onsubmit },
      h('h2', { id: 'dialog-title' }, question),
      h('div', { id: 'dialog-text' }, text),
      fields,
      h('div.answers',
        h('button', { type: 'button', autofocus: !fields && 'autofocus', onclick: () => dialog.close() }, no),
        yes && h('button.primary', { type: 'submit', class: danger && 'danger' }, yes)))]);
    dialog.onclose = () => {
      // A field may hold a token.
      dialog.replaceChildren();
      resolve(answer);
    };
    dialog.showModal();
  });
}
