// Commands for all tasks that match the filter: a dry run, a confirmation, and then batches.

/** @import { BulkPreview, BulkProgress, Page, Query, Target } from './types.js' */
import { getSlowly, post } from './api.js';
import { h, patch, say } from './dom.js';
import { taskState } from './labels.js';
import { ask, orderButton } from './orders.js';
import { capital, count, href, number } from './parts.js';
import { pauseAll } from './pauses.js';
import { apiFilter, describeFilter } from './task-filter.js';
import { messageOf, sentence } from './text.js';

/** @typedef {{verb: string, doing: string, done: string, effect: string, danger?: boolean}} Action */

const MAX_ERRORS = 10;
/** @type {Action[]} */
const ACTIONS = [
  { verb: 'retry', doing: 'Retrying', done: 'Retried', effect: 'Only tasks that have failed, and actors with dead letters, are retried.' },
  {
    verb: 'dismiss', doing: 'Dismissing', done: 'Dismissed',
    effect: 'Tasks that have failed no longer need you. They keep their state, and can still be retried.',
  },
  {
    verb: 'pause', doing: 'Pausing', done: 'Paused',
    effect: 'This pauses tasks that have started, and with Postgres also queued tasks. It does not hold future tasks.',
  },
  {
    verb: 'resume', doing: 'Resuming', done: 'Resumed',
    effect: 'This resumes paused tasks, and parked or quarantined ones if the filter names that state. It does not end the pause of a kind or a key.',
  },
  {
    verb: 'cancel', doing: 'Cancelling', done: 'Cancelled', danger: true,
    effect: 'Tasks that have not ended are cancelled with their children, and cannot be resumed.',
  },
];

const dialog = /** @type {HTMLDialogElement} */ (document.getElementById('dialog'));

/**
 * @param {Query} filter
 * @param {(target: Target) => void} choose
 */
function offerToPauseAll(filter, choose) {
  const buttons = /** @type {const} */ (['kind', 'key']).flatMap((type) => {
    const name = filter[type];
    return name ? [h('button', { type: 'button', onclick: () => choose({ type, name }) }, `Pause the whole ${type} instead…`)] : [];
  });
  return buttons.length ? h('p.links', buttons) : h('p', 'To hold future tasks too, ', h('a', { href: href('kinds') }, 'pause their kind'), '.');
}

/** @param {BulkPreview} preview */
function sampleList({ total, sample }) {
  return total > 0 && h('ul.card.sample',
    sample.map((task) => h('li.spread', h('bdi', task.name), taskState(task))),
    total > sample.length && h('li.quiet', `and ${number(total - sample.length)} more`));
}

/** Sends the batches of one command, and shows their progress in the dialog. Closing the dialog stops them. */
class BulkRun {
  #running = false;
  #stopping = false;
  #refusal = '';
  #batches = Promise.resolve();

  /**
   * @param {Action} action
   * @param {Query} filter
   * @param {BulkPreview} preview
   */
  constructor(action, filter, { total, cursor }) {
    this.action = action;
    this.filter = filter;
    this.total = total;
    /** @type {BulkProgress} */
    this.progress = { changed: 0, failed: 0, errors: [], next: cursor };
  }

  /** Resolves to the outcome, once the dialog is closed and the last batch has been answered. */
  async show() {
    dialog.replaceChildren();
    dialog.showModal();
    this.#start();
    await new Promise((resolve) => { dialog.onclose = resolve; });
    dialog.replaceChildren();
    this.#stopping = true;
    await this.#batches;
    return `${this.#heading()}. ${this.#summary()}`;
  }

  #start() {
    [this.#running, this.#stopping, this.#refusal] = [true, false, ''];
    this.#batches = this.#sendBatches();
    dialog.querySelector('button')?.focus();
  }

  async #sendBatches() {
    try {
      while (this.progress.next && !this.#stopping) {
        this.#render();
        const { changed, failed, errors, next } = this.progress;
        /** @type {BulkProgress} */
        const batch = await post(`tasks/${this.action.verb}`, { ...this.filter, cursor: next });
        this.progress = {
          changed: changed + batch.changed,
          failed: failed + batch.failed,
          errors: [...errors, ...batch.errors].slice(0, MAX_ERRORS),
          next: batch.next,
        };
      }
    } catch (error) {
      this.#refusal = messageOf(error);
    }
    this.#running = false;
    // After an early close, the dialog may belong to another command.
    if (dialog.querySelector('.bulk-run')) this.#render();
    say(this.#summary());
  }

  #heading() {
    if (this.#running) return this.#stopping ? 'Stopping after this batch…' : `${this.action.doing} ${count(this.total, 'task')}…`;
    return this.progress.next ? 'Stopped' : this.progress.failed ? 'Done, with errors' : 'Done';
  }

  #summary() {
    const { changed, failed, next } = this.progress;
    return [
      `${this.action.done} ${number(changed)} of ${count(Math.max(changed, this.total), 'task')}.`,
      failed > 0 && `The command failed for ${count(failed, 'task')}: repeat it for them.`,
      !next && changed + failed < this.total && 'The others no longer matched.',
    ].filter(Boolean).join(' ');
  }

  #render() {
    const { changed, failed, errors, next } = this.progress;
    const stop = () => {
      this.#stopping = true;
      this.#render();
    };
    patch(dialog, [h('div.bulk-run',
      h('h2', { id: 'dialog-title', 'aria-live': 'polite' }, this.#heading()),
      h('div', { id: 'dialog-text' },
        h('progress.whole', { max: this.total, value: next ? changed + failed : this.total, 'aria-label': 'Tasks done' }),
        h('p', this.#summary()),
        errors.length > 0 && h('ul.card.trouble.sample', errors.map((error) => h('li', sentence(error)))),
        this.#refusal && h('div.card.trouble', { role: 'alert' }, h('p', sentence(capital(this.#refusal))),
          h('p.advice', 'The last batch may have changed more tasks. It is safe to continue.'))),
      h('div.answers',
        h('button', { type: 'button', onclick: this.#running ? stop : () => dialog.close() }, this.#running ? 'Stop' : 'Close'),
        !this.#running && next && h('button.primary', { type: 'button', onclick: () => this.#start() }, 'Continue')))]);
  }
}

/**
 * @param {Page} page
 * @param {Action} action
 * @param {(text: string | null) => void} tell
 */
async function previewAndRun(page, action, tell) {
  const { verb, effect, danger } = action;
  // Computed once, so that "last hour" means the same in the dry run and in every batch.
  const filter = apiFilter(page);
  const address = location.hash;
  tell('Counting the tasks…');
  /** @type {BulkPreview} */
  const preview = await getSlowly(`tasks/${verb}`, filter);
  tell(null);
  if (location.hash !== address) return null;

  /** @type {Target | undefined} */
  let instead;
  const command = preview.total > 0 && `${capital(verb)} ${count(preview.total, 'task')}`;
  const sure = await ask({
    question: command ? `${command}?` : `No task to ${verb}`,
    text: [
      h('p', describeFilter(filter)),
      h('p', effect, command && ' The count includes children that match. Nothing has changed yet.'),
      verb === 'pause' && offerToPauseAll(filter, (target) => {
        instead = target;
        dialog.close();
      }),
      sampleList(preview),
    ],
    no: 'Go back',
    yes: command,
    danger,
  });
  if (instead) return pauseAll(instead);
  return sure && new BulkRun(action, filter, preview).show();
}

/** @param {Page} page */
export function bulkButtons(page) {
  return h('div.orders.bulk', { role: 'group', 'aria-labelledby': 'bulk-title' },
    h('span.quiet', { id: 'bulk-title' }, 'All that match:'),
    ACTIONS.map((action) =>
      orderButton(page, { label: `${capital(action.verb)}…`, danger: action.danger, run: (tell) => previewAndRun(page, action, tell) })));
}
