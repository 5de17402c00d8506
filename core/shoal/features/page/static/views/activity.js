// What the view Now shows of a store without sensors: its subscriptions and its newest events, once it has some.

import { get, hasGlobalRole, inStore } from "../api.js";
import { patch } from "../dom.js";
import { eventList } from "../event-list.js";
import { repeat } from "../polling.js";
import { card, link, problem, stack } from "../widgets.js";
import { subscriptionTable } from "./subscriptions.js";

const POLL_MS = 3000;

/** An element that keeps itself up to date until `signal` is aborted. */
export function activity(signal) {
	const progress = stack();
	async function render() {
		const { subscriptions } = await get(inStore("subscription-stats"));
		return subscriptions.length > 0 && card("Subscriptions", subscriptionTable(subscriptions));
	}
	if (hasGlobalRole("read")) repeat(signal, POLL_MS, async () => patch(progress, await render().catch(problem)));
	const olderLink = (after) => link("events", { after }, "Older events");
	return stack(progress, eventList({ path: inStore("events"), query: { board_readings: false }, olderLink }, signal));
}
