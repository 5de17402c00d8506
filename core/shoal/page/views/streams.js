// The list of streams, and one stream with its history, its snapshots and its aggregate.

import { inStore, read } from "../api.js";
import { h } from "../dom.js";
import { EVENT_COLUMNS, PAGE_EVENTS, streamLink } from "../event-list.js";
import { count, number } from "../format.js";
import { field, labelled, searchForm } from "../forms.js";
import { region } from "../polling.js";
import { address, card, cards, heading, hint, json, link, payload, row, table, text, time } from "../widgets.js";
import { appendButton } from "./append.js";

const PAGE_STREAMS = 50;
const SHOWN_SNAPSHOTS = 20;

export async function streamsView({ prefix, after }) {
	const { streams, next } = await read(inStore("streams"), { prefix, after, limit: PAGE_STREAMS });
	const columns = { Stream: (each) => streamLink(each.stream_id), Version: (each) => number(each.version) };
	const empty = prefix
		? "No stream begins with that. Try a shorter text."
		: "There are no streams yet. Appending an event creates one.";
	return [
		heading("Streams", appendButton()),
		searchForm(field("Name begins with", "prefix", { value: prefix }), (values) =>
			location.assign(address("streams", values)),
		),
		card(
			null,
			streams.length ? table(columns, streams) : !next && hint(empty),
			next && link("streams", { prefix, after: next }, "More streams"),
		),
	];
}

export async function streamView({ id, from }) {
	const page = await read(inStore("streams", id), { from, direction: "backward", limit: PAGE_EVENTS });
	const [first] = (await read(inStore("streams", id), { limit: 1 })).events;
	const { Version, Time, Type, Data } = EVENT_COLUMNS;
	return [
		heading(["Stream ", text(id, 1024)], appendButton(id)),
		cards(
			card("Aggregate", aggregate(id, first?.version ?? page.version, page.version)),
			card("Snapshots", snapshots(id)),
		),
		card(
			null,
			row(h("h2", {}, "History"), link("events", { stream: id }, "Follow live")),
			table({ Version, Time, Type, Data }, page.events),
			page.next !== null && link("stream", { id, from: page.next }, "Older events"),
			page.begins_at > 0 && hint(`Events before version ${number(page.begins_at)} were removed.`),
		),
	];
}

function aggregate(id, first, last) {
	const slider = h("input", {
		type: "range",
		min: first,
		max: last,
		value: last,
		oninput: () => state.refresh(),
	});
	const state = region(async () => {
		const folded = await read(inStore("streams", id, "aggregate"), { at: slider.value });
		return [hint(`The state after version ${number(folded.version)} of ${number(last)}:`), json(folded.state)];
	});
	state.refresh();
	return [labelled("Version", slider), state];
}

function snapshots(id) {
	const shown = (snapshot) =>
		h(
			"details",
			{},
			h("summary", {}, `Version ${number(snapshot.version)}, `, time(snapshot.timestamp)),
			payload(snapshot, "data"),
		);
	const list = region(async () => {
		const path = inStore("streams", id, "snapshots");
		const { snapshots: all, total = all.length } = await read(path).catch(async (error) => {
			if (!error.fields?.versions) throw error;
			return { snapshots: [await read(`${path}/latest`)], total: error.fields.count }; // too large for one response
		});
		if (!all.length) return hint("This stream has no snapshots. `shoal snapshot save` makes one.");
		all.sort((a, b) => b.version - a.version).splice(SHOWN_SNAPSHOTS);
		const older = total - all.length;
		return [all.map(shown), older > 0 && hint(`\`shoal snapshot list\` shows ${count(older, "older snapshot")}.`)];
	});
	list.refresh();
	return list;
}
