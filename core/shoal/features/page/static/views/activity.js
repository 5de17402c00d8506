// What the view Now shows of a store without sensors: its subscriptions and its newest events, once it has some.

import { get, hasGlobalRole, inStore } from "../api.js";
import { patch } from "../dom.js";
import { eventList } from "../event-list.js";
import { repeat, task } from "../polling.js";
import { card, stack } from "../widgets.js";
import { subscriptionTable } from "./subscriptions.js";

const POLL_MS = 3000;

/** An element that keeps itself up to date until `signal` is aborted. */
export function activity(signal) {
	async function render() {
		const stats = await get(inStore("subscription-stats"));
		patch(progress, stats.subscriptions.length > 0 && card("Subscriptions", subscriptionTable(stats)));
	}
	const [progress, errors] = [stack(), task(signal, render)];
	if (hasGlobalRole("read")) repeat(signal, POLL_MS, errors.refresh);
	const pageAt = (after) => ["events", { after }];
	const events = eventList({ path: inStore("events"), query: { board_readings: false }, pageAt }, signal);
	return stack(errors, progress, events);
}
