// A token bucket for refreshes. A few events show at once, but a busy cluster never stops sending
// events, and gets one refresh a second.

const BURST = 20;
const REFILL_MS = 1000;

export class RefreshBudget {
  #fullAt = 0;

  spend() {
    const now = performance.now();
    // The user's own refreshes do not wait for a token, and must not run up a debt.
    this.#fullAt = Math.min(Math.max(this.#fullAt, now) + REFILL_MS, now + BURST * REFILL_MS);
  }

  /** @returns {number} The `performance.now()` from which a token is available. */
  get availableAt() {
    return this.#fullAt - (BURST - 1) * REFILL_MS;
  }
}
