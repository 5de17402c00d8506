// Receives new events from the worker that holds the browser's one live connection.

import { authorization, inStore } from "./api.js";

const feed = new EventTarget();

/** Call `listener` with `{events, gap}` until `signal` is aborted. After a gap, the view has to read again. */
export function onEvents(signal, listener) {
  feed.addEventListener("batch", (event) => listener(event.detail), { signal });
}

export function startFeed() {
  const script = new URL("live-worker.js", import.meta.url);
  // Some tablets have no shared workers. They show one tab at a time, and hidden tabs hold no connection.
  const port = window.SharedWorker ? new SharedWorker(script).port : new Worker(script);
  const source = { url: new URL(inStore("events"), location.href).href, headers: authorization() };
  const subscribe = () => port.postMessage(document.hidden ? null : source);
  port.onmessage = ({ data }) => feed.dispatchEvent(new CustomEvent("batch", { detail: data }));
  document.addEventListener("visibilitychange", subscribe);
  addEventListener("pagehide", () => port.postMessage(null));
  subscribe();
}
