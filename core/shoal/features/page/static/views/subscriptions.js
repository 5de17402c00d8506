// The progress of subscriptions, and their failing and parked events.

import { get, hasRole, inStore, request, session } from "../api.js";
import { h } from "../dom.js";
import { eventLink, PAGE_EVENTS, streamLink } from "../event-list.js";
import { count, number } from "../format.js";
import { confirmButton } from "../forms.js";
import { polled } from "../polling.js";
import {
	badge,
	card,
	facts,
	finding,
	heading,
	hint,
	link,
	pageLinks,
	row,
	stack,
	table,
	text,
	tokenLimit,
	warning,
} from "../widgets.js";

/** The words for the node's findings, the worst first. Parked events have a column of their own. */
const TROUBLES = {
	"subscription-stalled": "stalled",
	"subscription-retrying": "keeps failing",
	"subscription-lost-events": "lost events",
};

const isProjection = ({ name }) => name.startsWith("$projection:");
/** Only its program moves a projection, and only its connector an output. */
const isMovedByOthers = (stats) => isProjection(stats) || stats.name.startsWith("$output:");
const unlessProjection = (cell) => (stats) => (isProjection(stats) ? "–" : cell(stats));

/** A leader of release 0.10.0 sends no findings. */
const withFindings = (stats, findings = []) => ({
	...stats,
	findings: findings.filter(({ subject }) => subject === `${session.store}/${stats.name}`),
});
const troublesOf = ({ findings }) =>
	Object.keys(TROUBLES).filter((kind) => findings.some((each) => each.kind === kind));

const PROGRESS = {
	Lag: ({ lag, uncounted }) => `${uncounted ? "at most " : ""}${count(lag, "event")}`,
	Consumers: (stats) => (isProjection(stats) ? "its own program" : text(stats.consumers.join(", ") || "none", 200)),
	"In flight": unlessProjection(({ in_flight }) => count(in_flight, "event")),
	Parked: unlessProjection(({ parked }) => (parked ? badge(false, count(parked, "event")) : "none")),
};

/** The table for a response of /v1/subscription-stats. Those in trouble come first. */
export function subscriptionTable({ subscriptions, findings }) {
	const named = (stats) =>
		row(
			link("subscription", { name: stats.name }, text(stats.name)),
			troublesOf(stats).map((kind) => badge(false, TROUBLES[kind])),
		);
	const all = subscriptions.map((each) => withFindings(each, findings));
	all.sort((a, b) => Boolean(b.findings.length) - Boolean(a.findings.length));
	return table({ Name: named, ...PROGRESS }, all);
}

export function subscriptionsView(_parameters, signal) {
	const list = polled(signal, 1000, async () => {
		const stats = await get(inStore("subscription-stats"));
		const limit = tokenLimit("the subscriptions to a single one of the streams");
		if (stats.subscriptions.length) return [subscriptionTable(stats), limit];
		return (
			limit ||
			hint(
				"There are no subscriptions yet. A subscription remembers which events a consumer has processed. `shoal subscribe` makes one.",
			)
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
		const [stats, failing, parked, { findings }] = await Promise.all([
			get(`${path}/stats`),
			get(`${path}/failing`, { limit: PAGE_EVENTS }),
			get(`${path}/parked`, { after, limit: PAGE_EVENTS }),
			get(inStore("subscription-stats")),
		]);
		const troubles = withFindings(stats, findings).findings.filter(({ kind }) => kind in TROUBLES);
		return [
			stack(troubles.map((each) => warning(finding(each)))),
			progressCard(definition, stats, change),
			failing.events.length > 0 && failingCard(failing.events, change),
			!isProjection(stats) && parkedCard(stats, parked, after, change),
		];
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
			"Waiting for a retry": !isProjection(stats) && count(stats.waiting, "event"),
		}),
		isProjection(stats) &&
			hint(
				"The program that follows this projection sets the checkpoint, at most once a minute. To rebuild its tables, raise the projection's revision.",
			),
		hasRole("append") &&
			!isMovedByOthers(stats) &&
			row(
				confirmButton(
					"Reset to the beginning",
					"Consumers get all matching events again, including those that they have processed. The list of parked events is emptied.",
					reset("beginning"),
				),
				confirmButton(
					"Skip to the end",
					`Consumers never get the events up to position ${number(stats.head)} that they have not processed: at most ${count(stats.lag, "event")}. The events stay in the store.`,
					// A reset to the checkpoint itself would keep the events that wait behind a failing one.
					reset(stats.checkpoint < stats.head ? stats.head : "end"),
				),
			),
	);
}

function failingCard(events, change) {
	const columns = {
		Event: ({ stream_id, version, position }) =>
			link("event", { stream: stream_id, version }, `position ${number(position)}`),
		Stream: (event) => streamLink(event.stream_id),
		"Last error": (event) => text(event.reason ?? "unknown", 500),
		Attempts: (event) => number(event.attempts),
	};
	if (hasRole("append"))
		columns.Actions = ({ position }) =>
			confirmButton(
				"Skip",
				`Consumers never get the event at position ${number(position)} again, and its stream continues. The event stays in the store.`,
				() => change("parked/skip", { query: { position } }),
			);
	return card(
		"Events that keep failing",
		table(columns, events),
		events.length === PAGE_EVENTS && hint("These are the oldest. `shoal subscription failing` lists all."),
	);
}

function parkedCard(stats, { events, next }, after, change) {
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
		Attempts: (event) => number(event.attempts),
	};
	if (hasRole("append"))
		columns.Actions = ({ position }) => actions("", `the event at position ${number(position)}`, { position });
	return card(
		null,
		row(
			h("h2", {}, "Parked events"),
			hasRole("append") && actions(" all", `all parked events (now ${number(stats.parked)})`),
		),
		events.length ? table(columns, events) : hint("This page has no parked events any more."),
		pageLinks("subscription", { name: stats.name, after }, next, "More parked events"),
	);
}
