// A dialog with text fields that the node validates.

/** @import { Content } from './types.js' */
import { Refusal } from './api.js';
import { h } from './dom.js';
import { ask } from './orders.js';
import { capital } from './parts.js';
import { sentence } from './text.js';

/** @typedef {{name: string, label: string, value?: string, optional?: boolean, attributes?: object}} Field */

/**
 * Asks until `submit` succeeds. After a refusal, the dialog shows the reason and keeps the input.
 * @template Result
 * @param {{question: Content, text: Content, fields: Field[], yes: string}} form
 * @param {(values: Record<string, string>) => Promise<Result>} submit
 * @returns {Promise<Result | null>} Null if the user has backed out.
 */
export async function askAndSubmit({ question, text, fields, yes }, submit) {
  /** @type {Record<string, string> | null} */
  let values = null;
  let complaint = '';
  /** @type {(field: Field) => Content} */
  const input = ({ name, label, value = '', optional, attributes }) => h('label', label, h('input', {
    name, value: values?.[name] ?? value, required: !optional && '',
    autocomplete: 'off', autocapitalize: 'off', spellcheck: 'false',
    onfocus: (/** @type {{target: HTMLInputElement}} */ { target }) => target.select(),
    ...attributes,
  }));
  for (;;) {
    const paragraphs = [h('p', text), complaint && h('p.failed', sentence(capital(complaint)))];
    values = await ask({ question, text: paragraphs, fields: fields.map(input), no: 'Go back', yes });
    if (!values) return null;
    try {
      return await submit(values);
    } catch (error) {
      if (!isBadInput(error)) throw error;
      complaint = error.message;
    }
  }
}

/**
 * Whether the node has refused a parameter or a token.
 * @param {unknown} error
 * @returns {error is Refusal}
 */
export function isBadInput(error) {
  return error instanceof Refusal && [400, 401, 403].includes(error.status);
}
