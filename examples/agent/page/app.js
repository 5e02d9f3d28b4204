// Shows one conversation: a snapshot of its transcript, and then each change.
"use strict";

/** @typedef {{ role: string, text: string }} Turn */
/** @typedef {{ snapshot?: Turn[], turn?: Turn, append?: string }} Change */

const $ = (/** @type {string} */ id) => /** @type {HTMLElement} */ (document.getElementById(id));
const chat = `chat/${encodeURIComponent(location.hash.slice(1) || "demo")}`;
const turns = $("turns");
const count = (/** @type {string} */ id) => ($(id).textContent = String(Number($(id).textContent) + 1));
const newId = () => crypto.getRandomValues(new Uint32Array(3)).join("-");

/** @type {EventSource | undefined} */
let source;
let position = ""; // the id of the last change that is shown
let silence = 0; // the timer that gives up a silent stream
let node = ""; // the node that wrote the last change
let note = ""; // a remark for the place where the text goes on

/** @param {{ change: Change, on: string | null }} message */
function apply({ change, on }) {
  if (on && node && on !== node) {
    count("moves");
    note = `moved to ${on}`;
  }
  node = on ?? node;
  $("on").textContent = node || "?";
  if (change.snapshot) show(change.snapshot);
  if (change.turn) write(addTurn(change.turn.role), change.turn.text);
  if (change.append) write(turns.children[turns.children.length - 1], change.append);
}

/**
 * Makes the page equal to a snapshot. Turns that were right stay, with their remarks.
 * @param {Turn[]} snapshot
 */
function show(snapshot) {
  const shown = [...turns.children];
  const wrong = shown.findIndex(
    (turn, i) => turn.className !== snapshot[i]?.role || !snapshot[i].text.startsWith(turn.textContent ?? ""),
  );
  if (wrong >= 0) {
    for (const turn of shown.splice(wrong)) turn.remove();
    count("corrections");
    note = `redone on ${node}`;
  }
  snapshot.forEach(({ role, text }, i) => write(shown[i] ?? addTurn(role), text.slice(shown[i]?.textContent?.length)));
}

/** @param {string} role */
function addTurn(role) {
  return turns.appendChild(Object.assign(document.createElement("p"), { className: role }));
}

/**
 * @param {Element} turn
 * @param {string} text
 */
function write(turn, text) {
  if (!text) return;
  if (note) turn.appendChild(document.createElement("span")).dataset.note = note;
  note = "";
  turn.append(text);
  turn.normalize();
}

// The browser reconnects by itself and sends Last-Event-ID. It gives up after an error status, and
// never notices a node that hangs: then this opens a new stream from the same position.
function connect() {
  source?.close();
  source = new EventSource(`${chat}/events${position ? `?from=${encodeURIComponent(position)}` : ""}`);
  reconnectIn(8000);
  source.onmessage = (event) => {
    const follows = turns.scrollHeight - turns.scrollTop - turns.clientHeight < 40;
    apply(JSON.parse(event.data));
    position = event.lastEventId;
    if (follows) turns.scrollTop = turns.scrollHeight;
  };
  source.addEventListener("status", (event) => {
    const { model, on, through, trouble } = JSON.parse(event.data);
    $("model").textContent = model;
    $("stand-in").hidden = model !== "stand-in";
    $("on").textContent = on ?? "no node";
    $("through").textContent = through;
    $("trouble").textContent = trouble ? `The conversation stands still: ${trouble}` : "";
    reconnectIn(8000);
  });
  source.onerror = () => {
    $("through").textContent = "no node";
    if (source?.readyState === EventSource.CLOSED) reconnectIn(1000);
  };
}

/** @param {number} ms */
function reconnectIn(ms) {
  clearTimeout(silence);
  silence = setTimeout(connect, ms);
}

/**
 * Every path ends in an id, so a request that is repeated at another node counts once.
 * @param {string} path
 * @param {unknown} body
 */
async function put(path, body) {
  const request = { method: "PUT", headers: { "content-type": "application/json" }, body: JSON.stringify(body) };
  for (let attempt = 1; ; attempt++) {
    const response = await fetch(path, request).catch(() => null);
    if (response?.ok) return;
    if (attempt === 10 || (response && response.status < 500)) {
      throw new Error(response ? await response.text() : "no node answers");
    }
    await new Promise((resolve) => setTimeout(resolve, 500));
  }
}

$("form").onsubmit = async (event) => {
  event.preventDefault();
  const input = /** @type {HTMLInputElement} */ ($("text"));
  if (input.readOnly) return;
  input.readOnly = true;
  $("refusal").textContent = "";
  try {
    const id = newId();
    if (event.submitter === $("new-goal")) {
      await put(`chat/${id}`, { text: input.value, answers: 20 });
      location.hash = id;
    } else {
      await put(`${chat}/messages/${id}`, input.value);
    }
    input.value = "";
  } catch (error) {
    $("refusal").textContent = `Not confirmed: ${error instanceof Error ? error.message : error}`;
  }
  input.readOnly = false;
};

addEventListener("hashchange", () => location.reload());
connect();
