// Keeps parts of the page up to date. Each part has at most one request in flight.

import { patch } from "./dom.js";
import { hint, problem, stack } from "./widgets.js";

export const pause = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

export async function untilVisible() {
	if (!document.hidden) return;
	await new Promise((resolve) => document.addEventListener("visibilitychange", resolve, { once: true }));
}

/** Call `step` repeatedly until `signal` is aborted. A hidden tab pauses, unless `whileHidden` is set. */
export async function repeat(signal, pauseMs, step, { whileHidden } = {}) {
	while (!signal?.aborted) {
		await step();
		await pause(pauseMs);
		if (!whileHidden) await untilVisible();
	}
}

/** Wrap `work` so that any number of calls during a run cause one more run. */
export function coalesced(work) {
	let running = null;
	let pending = false;
	async function run() {
		while (pending) {
			pending = false;
			await work();
		}
	}
	return () => {
		pending = true;
		running ??= run().finally(() => (running = null));
		return running;
	};
}

/** An element whose method `refresh` shows the result of `render`, or its error. */
export function region(render) {
	const element = stack(hint("Loading…"));
	element.refresh = coalesced(async () => patch(element, await render().catch(problem)));
	return element;
}

/** A region that refreshes itself. */
export function polled(signal, pauseMs, render) {
	const element = region(render);
	repeat(signal, pauseMs, element.refresh);
	return element;
}
