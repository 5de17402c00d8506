// Receives new events from the worker that holds the browser's one live connection.

import { authorization, inStore, Problem } from "./api.js";
import { task } from "./polling.js";

const script = new URL("live-worker.js", import.meta.url);
let port = null;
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
	port?.postMessage(listeners.size && !document.hidden ? source : null);
}

/** Start the worker, and wait for its first message, which says only that its script has arrived. */
async function startWorker() {
	// Some tablets have no shared workers. They show one tab at a time, and hidden tabs hold no connection.
	// The name keeps this tab from joining the worker of a tab that was opened before an update.
	const worker = window.SharedWorker ? new SharedWorker(script, document.body.dataset.digest) : new Worker(script);
	const started = worker.port ?? worker;
	await new Promise((resolve, reject) => {
		started.onmessage = resolve;
		worker.onerror = () =>
			reject(new Problem({ code: "unreachable", detail: "Live events have not started. The page keeps trying." }));
	});
	started.onmessage = ({ data }) => {
		for (const listener of listeners) listener(data);
	};
	port = started;
	updateWorker();
}

document.querySelector("#status").appendChild(task(null, startWorker)).refresh();
document.addEventListener("visibilitychange", updateWorker);
addEventListener("pagehide", () => port?.postMessage(null));
