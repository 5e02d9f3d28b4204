// Shows the outcome of a command whose button is in a row. The row itself may be gone by then.

/** @import { Page } from './types.js' */
import { h } from './dom.js';
import { lastOutcome } from './orders.js';
import { sentence } from './text.js';

/** @param {Page} page */
export function toast(page) {
  const outcome = lastOutcome(page);
  const onclick = () => {
    page.memory.outcome = null;
    page.redraw();
  };
  return outcome && h('div.card.toast',
    h('p', { class: outcome.failed && 'failed' }, sentence(outcome.text)),
    h('button.plain', { type: 'button', onclick }, 'Dismiss'));
}
