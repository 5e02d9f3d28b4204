// Requests to the router. URLs are relative, because it can be mounted under any prefix.

const READ_WITHIN_MS = 5000;
// The router waits 30 s for a move.
const CHANGE_WITHIN_MS = 35000;
// The router sends a comment every 15 s.
const STREAM_SILENT_MS = 40000;
// Two routers on one host have their own tokens.
const TOKEN_KEY = `handover token ${new URL('.', location).pathname}`;

/** An answer other than 200, or none: then `status` is 0. */
export class Refusal extends Error {
  constructor(status, word, message) {
    super(message);
    this.status = status;
    this.word = word;
  }
}

// A browser that forbids storage throws; the token then lasts until the page is loaded again.
let token = null;
try {
  token = sessionStorage.getItem(TOKEN_KEY);
} catch {}

export const hasToken = () => token !== null;

export function setToken(value) {
  token = value;
  try {
    if (value === null) sessionStorage.removeItem(TOKEN_KEY);
    else sessionStorage.setItem(TOKEN_KEY, value);
  } catch {}
}

/** "?a=1&b=2" from the parameters that are set, or nothing. */
export function search(parameters = {}) {
  const text = String(new URLSearchParams(Object.entries(parameters).filter(([, value]) => value)));
  return text && `?${text}`;
}

function send(method, path, signal, bearer = token) {
  const headers = bearer === null ? {} : { Authorization: `Bearer ${bearer}` };
  return fetch(`api/${path}`, { method, headers, signal, cache: 'no-store' });
}

async function request(method, path, parameters, withinMs, { bearer, raw } = {}) {
  let response, text;
  try {
    response = await send(method, path + search(parameters), AbortSignal.timeout(withinMs), bearer);
    text = await response.text();
  } catch {
    throw new Refusal(0, 'no_answer', 'The node does not answer.');
  }
  // A proxy on the way answers in words of its own.
  let body = null;
  try {
    body = JSON.parse(text);
  } catch {}
  if (response.ok && body) return raw ? text : body;
  const message = body?.message ?? `The answer (HTTP ${response.status}) is not from a node.`;
  throw new Refusal(response.status, body?.error ?? 'no_answer', message);
}

export const get = (path, parameters) => request('GET', path, parameters, READ_WITHIN_MS);
export const post = (path, parameters) => request('POST', path, parameters, CHANGE_WITHIN_MS);
/** For a dry run, which may have to count a large store. */
export const getSlowly = (path, parameters) => request('GET', path, parameters, CHANGE_WITHIN_MS);
/** Returns the JSON unparsed. `bearer` replaces the page's token for this request. */
export const getText = (path, parameters, bearer) => request('GET', path, parameters, CHANGE_WITHIN_MS, { bearer, raw: true });

/** Reads the stream of events until it ends or `stop` aborts. EventSource could not send the token. */
export async function listen(stop, onOpen, onEvent) {
  let silence;
  const heard = () => {
    clearTimeout(silence);
    silence = setTimeout(() => stop.abort(), STREAM_SILENT_MS);
  };
  try {
    heard();
    const response = await send('GET', 'events', stop.signal);
    if (!response.ok) return;
    onOpen();
    const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
    let unfinished = '';
    for (let chunk = await reader.read(); !chunk.done; chunk = await reader.read()) {
      heard();
      const lines = (unfinished + chunk.value).split('\n');
      unfinished = lines.pop().slice(0, 'data:'.length);
      if (lines.some((line) => line.startsWith('data:'))) onEvent();
    }
  } catch {
    // A broken stream and one that ends are the same to the caller, which connects again.
  } finally {
    clearTimeout(silence);
    stop.abort();
  }
}
