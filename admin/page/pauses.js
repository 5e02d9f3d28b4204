// Pauses of whole kinds and keys: their commands, and the cards that show them.

/** @import { Command, Page, Pause, Target } from './types.js' */
import { post } from './api.js';
import { h } from './dom.js';
import { askAndSubmit } from './form.js';
import { age, keyLink, kindLink } from './labels.js';
import { orderButton } from './orders.js';
import { clock, href, number, section, state } from './parts.js';

const MAX_CARDS = 10;
const REASON = { name: 'reason', label: 'Reason (optional)', optional: true, attributes: { maxlength: 256 } };

/**
 * Asks for a reason, and for the target's name if that is empty. Then pauses the target.
 * @param {Target} target
 */
export function pauseAll({ type, name }) {
  return askAndSubmit({
    question: name ? [`Pause the ${type} `, h('bdi', name), '?'] : `Pause a ${type}`,
    text: [
      'In the whole cluster, queued tasks stay in the queue, and running tasks are held after their current step. ',
      type === 'key' && 'Throttled calls with this key wait too. ',
      `The pause lasts through deploys, until you resume the ${type}.`,
    ],
    fields: name ? [REASON] : [{ name: 'target', label: `Name of the ${type}` }, REASON],
    yes: `Pause the ${type}`,
  }, async ({ target, reason }) => {
    const chosen = name || target.trim();
    await post('controls/pause', { [type]: chosen, reason });
    return `The ${type} ${chosen} is paused.`;
  });
}

/** @param {Target} target */
async function resumeAll({ type, name }) {
  await post('controls/resume', { [type]: name });
  return `The ${type} ${name} is resumed.`;
}

/**
 * @type {(page: Page, type: Target['type']) => Record<string, Pause>}
 */
const pausesOf = ({ overview }, type) => overview?.controls[`paused_${type}s`] ?? {};

/** @type {(page: Page, target: Target) => Pause | null} */
export function pauseOf(page, { type, name }) {
  const pauses = pausesOf(page, type);
  return Object.hasOwn(pauses, name) ? pauses[name] : null;
}

/**
 * A button that resumes the target if it is paused, and else pauses it.
 * @param {Page} page
 * @param {Target} target
 */
export function pauseButton(page, target) {
  /** @type {Command} */
  const command = pauseOf(page, target)
    ? { label: 'Resume', run: () => resumeAll(target) }
    : { label: 'Pause…', run: () => pauseAll(target) };
  return orderButton(page, { ...command, key: 'pause', subject: target.name });
}

/**
 * @param {Pause} pause
 * @param {number} now
 */
export function pauseDetails({ reason, since_unix_ms: since }, now) {
  return [reason && h('p', h('bdi', reason)), h('p.note', `Paused for ${age(now - since)}, since `, clock(since), ' UTC')];
}

/**
 * The section with a card for each pause, the newest first.
 * @param {Page} page
 * @param {(target: Target) => boolean} [isRelevant]
 */
export function pauseCards(page, isRelevant = () => true) {
  const pauses = /** @type {const} */ (['kind', 'key'])
    .flatMap((type) => Object.entries(pausesOf(page, type)).map(([name, pause]) => ({ type, name, pause })))
    .filter(isRelevant)
    .sort((a, b) => b.pause.since_unix_ms - a.pause.since_unix_ms);
  const cards = pauses.slice(0, MAX_CARDS).map(({ type, name, pause }) =>
    h('li.card.pause.spread', { key: `${type} ${name}` },
      h('div',
        h('h3', state('paused', [`The ${type} `, (type === 'kind' ? kindLink : keyLink)(name), ' is paused'])),
        pauseDetails(pause, page.now)),
      pauseButton(page, { type, name })));
  return pauses.length > 0 && section('paused', 'Paused', h('ul.cards', cards),
    pauses.length > MAX_CARDS && h('p.more', `${number(pauses.length - MAX_CARDS)} more: see `,
      h('a', { href: href('kinds') }, 'Kinds'), ' and ', h('a', { href: href('keys') }, 'Keys')));
}
