// The progress of subscriptions, and their parked events.

import { get, hasRole, inStore, request } from "../api.js";
import { h } from "../dom.js";
import { eventLink, PAGE_EVENTS, streamLink } from "../event-list.js";
import { count, number } from "../format.js";
import { confirmButton } from "../forms.js";
import { polled } from "../polling.js";
import { badge, card, facts, heading, hint, link, row, table, text } from "../widgets.js";

const PROGRESS = {
	Lag: ({ lag, uncounted }) => `${uncounted ? "at most " : ""}${count(lag, "event")}`,
	Consumers: ({ consumers }) => text(consumers.join(", ") || "none", 200),
	"In flight": ({ in_flight }) => count(in_flight, "event"),
	Parked: ({ parked }) => (parked ? badge(false, count(parked, "event")) : "none"),
};

export const subscriptionTable = (subscriptions) =>
	table({ Name: ({ name }) => link("subscription", { name }, text(name)), ...PROGRESS }, subscriptions);

export function subscriptionsView(_parameters, signal) {
	const list = polled(signal, 1000, async () => {
		const { subscriptions } = await get(inStore("subscription-stats"));
		if (subscriptions.length) return subscriptionTable(subscriptions);
		return hint(
			"There are no subscriptions yet. A subscription remembers which events a consumer has processed. `shoal subscribe` makes one.",
		);
	});
	return [heading("Subscriptions"), card(null, list)];
}

export async function subscriptionView({ name, after }, signal) {
	const path = inStore("subscriptions", name);
	const definition = await get(path);
	async function change(action, options) {
		await request("POST", `${path}/${action}`, options);
		await content.refresh();
	}
	const content = polled(signal, 2000, async () => {
		const [stats, parked] = await Promise.all([
			get(`${path}/stats`),
			get(`${path}/parked`, { after, limit: PAGE_EVENTS }),
		]);
		return [progressCard(definition, stats, change), parkedCard(stats, parked, change)];
	});
	return [heading(["Subscription ", text(name)]), content];
}

function progressCard({ type, selector }, stats, change) {
	const reset = (to) => () => change("reset", { body: { to } });
	return card(
		"Progress",
		facts({
			Selects: type === "all" ? "all events" : text(`${type} ${JSON.stringify(selector)}`, 300),
			Checkpoint: `position ${number(stats.checkpoint)} of ${number(stats.head)}`,
			...Object.fromEntries(Object.entries(PROGRESS).map(([label, cell]) => [label, cell(stats)])),
			"Waiting for a retry": count(stats.waiting, "event"),
		}),
		hasRole("append") &&
			row(
				confirmButton(
					"Reset to the beginning",
					"Consumers get all matching events again, including those that they have processed. The list of parked events is emptied.",
					reset("beginning"),
				),
				confirmButton(
					"Skip to the end",
					`Consumers never get the events up to position ${number(stats.head)} that they have not processed: at most ${count(stats.lag, "event")}. The events stay in the store.`,
					reset(stats.head),
				),
			),
	);
}

function parkedCard(stats, { events, next }, change) {
	if (!stats.parked) return card("Parked events", hint("None. An event is parked when it has no retries left."));
	const actions = (suffix, what, query) =>
		row(
			confirmButton(
				`Replay${suffix}`,
				`Consumers get ${what} again. An event that keeps failing is parked again.`,
				() => change("parked/replay", { query }),
			),
			confirmButton(
				`Skip${suffix}`,
				`Consumers never get ${what} again${query ? "" : ", nor those that keep failing and hold up their streams"}. Skipped events leave this list, but stay in the store.`,
				() => change("parked/skip", { query }),
			),
		);
	const columns = {
		Event: eventLink,
		Stream: (event) => streamLink(event.stream_id),
		Reason: (event) => text(event.reason, 500),
		Attempts: (event) => `${event.attempts}${event.replaying ? ", being replayed" : ""}`,
	};
	if (hasRole("append"))
		columns.Actions = ({ position, replaying }) =>
			!replaying && actions("", `the event at position ${number(position)}`, { position });
	return card(
		null,
		row(
			h("h2", {}, "Parked events"),
			hasRole("append") && actions(" all", `all parked events (now ${number(stats.parked)})`),
		),
		table(columns, events),
		next !== null && link("subscription", { name: stats.name, after: next }, "More parked events"),
	);
}
