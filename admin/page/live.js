// Decides when to refresh: at once on an event, as far as the budget allows, every 2 s without
// events, one refresh at a time, and never while nobody looks.

import { listen } from './api.js';
import { RefreshBudget } from './budget.js';

const APART_MS = 200;
const IDLE_MS = 2000;
const RECONNECT_MS = { first: 500, longest: 15000 };

export class Live {
  /** Whether events arrive. */
  streaming = false;
  #refresh;
  #on = false;
  #busy = false;
  #owed = 0;
  #began = -Infinity;
  #budget = new RefreshBudget();
  #timer;
  #stream = null;
  #reconnect;
  #backoff = RECONNECT_MS.first;

  constructor(refresh) {
    this.#refresh = refresh;
  }

  start() {
    if (this.#on) return;
    this.#on = true;
    this.now();
    this.#connect();
  }

  stop() {
    this.#on = this.streaming = false;
    clearTimeout(this.#timer);
    clearTimeout(this.#reconnect);
    this.#stream?.abort();
    this.#stream = null;
  }

  /** Refreshes without the usual distance: a person waits. */
  now() {
    this.#began = -Infinity;
    this.#owe(1);
  }

  #owe(refreshes) {
    this.#owed = Math.max(this.#owed, refreshes);
    this.#plan();
  }

  #plan() {
    clearTimeout(this.#timer);
    if (!this.#on || this.#busy) return;
    const due = this.#began + (this.#owed ? APART_MS : IDLE_MS);
    const userWaits = this.#began === -Infinity;
    const wait = userWaits ? 0 : Math.max(due, this.#budget.availableAt) - performance.now();
    if (wait > 0) this.#timer = setTimeout(() => this.#run(), wait);
    else this.#run();
  }

  async #run() {
    this.#busy = true;
    this.#budget.spend();
    this.#owed = Math.max(0, this.#owed - 1);
    this.#began = performance.now();
    try {
      await this.#refresh();
    } finally {
      this.#busy = false;
      this.#plan();
    }
  }

  async #connect() {
    const stream = (this.#stream = new AbortController());
    const began = performance.now();
    const opened = () => {
      this.streaming = true;
      this.#owe(1);
    };
    // An order is told before it is obeyed, so a second look follows each event.
    await listen(stream, opened, () => this.#owe(2));
    if (this.#stream !== stream) return;
    if (this.streaming) this.#owe(1);
    this.streaming = false;
    if (performance.now() - began > RECONNECT_MS.longest) this.#backoff = RECONNECT_MS.first;
    this.#reconnect = setTimeout(() => this.#connect(), this.#backoff * (0.5 + Math.random() / 2));
    this.#backoff = Math.min(2 * this.#backoff, RECONNECT_MS.longest);
  }
}
