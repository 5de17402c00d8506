// Receives new events from the worker that holds the browser's one live connection.

import { authorization, inStore } from "./api.js";

const script = new URL("live-worker.js", import.meta.url);
// Some tablets have no shared workers. They show one tab at a time, and hidden tabs hold no connection.
const port = window.SharedWorker ? new SharedWorker(script).port : new Worker(script);
const listeners = new Set();

/** Call `listener` with `{events, gap}` until `signal` is aborted. After a gap, the view must reload. */
export function onEvents(signal, listener) {
	if (signal.aborted) return;
	listeners.add(listener);
	updateWorker();
	signal.addEventListener("abort", () => {
		listeners.delete(listener);
		updateWorker();
	});
}

function updateWorker() {
	const source = { url: new URL(inStore("events"), location.href).href, headers: authorization() };
	port.postMessage(listeners.size && !document.hidden ? source : null);
}

port.onmessage = ({ data }) => {
	for (const listener of listeners) listener(data);
};
document.addEventListener("visibilitychange", updateWorker);
addEventListener("pagehide", () => port.postMessage(null));
