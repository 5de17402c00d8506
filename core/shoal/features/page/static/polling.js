// Keeps parts of the page up to date. Each part has at most one request in flight.

import { session } from "./api.js";
import { patch } from "./dom.js";
import { recovering } from "./recovery.js";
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

/** Run `work`, and then pause so that it takes only about 10 % of the time on a busy store. */
export async function sparingly(work) {
	const startedMs = performance.now();
	await work();
	await pause(Math.min(10 * (performance.now() - startedMs), 10_000));
}

/** An element whose method `refresh` runs `work`. It is empty, unless that has failed and has not recovered yet. */
export function task(signal, work) {
	const element = stack();
	element.refresh = recovering(signal, work, (error) => patch(element, error && problem(error)));
	return element;
}

/** An element whose method `refresh` shows the result of `render`, or its error until that has passed. */
export function region(render) {
	const element = stack(hint("Loading…"));
	const show = async () => patch(element, await render());
	element.refresh = recovering(session.view.signal, show, (error) => error && patch(element, problem(error)));
	return element;
}

/** A region that refreshes itself. */
export function polled(signal, pauseMs, render) {
	const element = region(render);
	repeat(signal, pauseMs, element.refresh);
	return element;
}
