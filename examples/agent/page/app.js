// Shows one conversation. The server decides what has changed; this applies the changes in order.
"use strict";

const $ = (id) => document.getElementById(id);
const chat = `chat/${encodeURIComponent(location.hash.slice(1) || "demo")}`;
const turns = $("turns");
const count = (id) => ($(id).textContent = Number($(id).textContent) + 1);
const newId = () => crypto.getRandomValues(new Uint32Array(3)).join("-");

let source; // the stream
let position; // the id of the last change that is shown
let silence; // the timer that gives up a silent stream
let node; // the node that wrote the last change
let note; // a remark for the place where the text goes on

function apply({ change, on }) {
  if (on && node && on !== node) {
    count("moves");
    note = `moved to ${on}`;
  }
  node = on ?? node;
  $("on").textContent = node ?? "?";
  if (change.rewind) {
    while (turns.children.length > change.rewind.turns) turns.lastChild.remove();
    count("corrections");
    note = `redone on ${node}`;
    return;
  }
  if (change.turn) turns.appendChild(document.createElement("p")).className = change.turn.role;
  if (note) turns.lastChild.appendChild(document.createElement("span")).dataset.note = note;
  note = undefined;
  turns.lastChild.append((change.turn ?? change.append).text);
  turns.lastChild.normalize();
}

// The browser reconnects by itself and sends Last-Event-ID. It gives up after an error status, and
// never notices a node that hangs: then this opens a new stream from the same position.
function connect() {
  source?.close();
  source = new EventSource(`${chat}/events${position ? `?from=${position}` : ""}`);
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
    if (source.readyState === EventSource.CLOSED) reconnectIn(1000);
  };
}

function reconnectIn(ms) {
  clearTimeout(silence);
  silence = setTimeout(connect, ms);
}

// Every path ends in an id, so a request that is repeated at another node counts once.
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
  const input = $("text");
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
    $("refusal").textContent = `Not confirmed: ${error.message}`;
  }
  input.readOnly = false;
};

addEventListener("hashchange", () => location.reload());
connect();
