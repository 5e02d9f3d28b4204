/**
 * @param {string} url
 * @param {(data: unknown) => void} show
 */
export function watch(url, show, delay = 1000) {
  const source = new EventSource(url);
  /** @param {MessageEvent<string>} event */
  const receive = (event) => {
    if (event.lastEventId === "end") source.close();
    delay = 1000;
    show(JSON.parse(event.data));
  };
  source.addEventListener("message", receive);
  source.addEventListener("end", receive);
  source.addEventListener("error", () => {
    if (source.readyState !== EventSource.CLOSED) return; // the browser reconnects by itself
    setTimeout(() => watch(url, show, Math.min(2 * delay, 30_000)), delay);
  });
}
