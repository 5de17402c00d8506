// The list of streams, and one stream with its charts, its history, its snapshots and its aggregate.

import { getLocal, hasGlobalRole, inStore, read } from "../api.js";
import { Chart, keepLive } from "../charts/chart.js";
import { csvButton } from "../charts/csv.js";
import { RANGES, rangeLinks } from "../charts/ranges.js";
import { fieldCharts, fittingRange, incompleteWarning, latestValue, lateWarning } from "../charts/sensors.js";
import { h } from "../dom.js";
import { editStream } from "../editing.js";
import { EVENT_COLUMNS, PAGE_EVENTS } from "../event-list.js";
import { count, duration, number, visible } from "../format.js";
import { field, labelled, searchForm } from "../forms.js";
import { region } from "../polling.js";
import { nodeNowMs } from "../status.js";
import { remarks, titledLink } from "../titles.js";
import {
	address,
	button,
	card,
	cards,
	heading,
	hint,
	json,
	link,
	pageLinks,
	payload,
	row,
	table,
	text,
	time,
	tokenLimit,
} from "../widgets.js";
import { appendButton } from "./append.js";

export const hasStyleSheet = true;

const STREAM_CHARTS = 24;
const CHART_VALUES = 5;
const PAGE_STREAMS = 50;
const SHOWN_SNAPSHOTS = 20;
const SHOWN_FIELDS = 20;

const latest = (query) => getLocal(inStore("latest"), query);

export async function streamsView({ search, prefix, after }) {
	const { streams, next } = await latest({ search, prefix, after, limit: PAGE_STREAMS });
	const columns = {
		Stream: (each) => h("div", {}, titledLink(each), lateWarning(each)),
		"Last event": (each) => each.time && time(each.time),
		Age: (each) => (each.epoch_us ? duration(Math.max(0, nodeNowMs() - each.epoch_us / 1000) / 1000) : null),
		Version: (each) => number(each.version),
	};
	const empty =
		search || prefix
			? "No stream has that in its name or title. Try a shorter text."
			: `There are no ${after ? "further streams" : "streams yet"}. Appending an event creates one.`;
	return [
		heading(
			["Streams", prefix && text(` ${prefix}*`)],
			hasGlobalRole("admin") && link("retention", {}, "Retention"),
			appendButton(),
		),
		searchForm(field("Name or title", "search", { type: "search", value: search }), (values) =>
			location.assign(address("streams", { prefix, search: values.search })),
		),
		card(
			null,
			streams.length ? h("div", { class: "stream-list" }, table(columns, streams)) : !next && hint(empty),
			pageLinks("streams", { search, prefix, after }, next, "More streams"),
			tokenLimit(),
		),
	];
}

export async function streamView({ id, from, range }, signal) {
	const page = await read(inStore("streams", id), { from, direction: "backward", limit: PAGE_EVENTS });
	const [first] = (await read(inStore("streams", id), { limit: 1 })).events;
	const [found] = (await latest({ stream: id })).streams;
	const stream = from ? null : found; // older pages begin with their table
	const title = (found?.title ?? id) === id ? ["Stream ", text(id, 1024)] : text(found.title);
	const plots = stream?.fields.length > 0 && charts(stream, RANGES.has(range) ? range : fittingRange([stream]), signal);
	const events = card(
		null,
		row(h("h2", {}, "History"), link("events", { stream: id }, "Follow live")),
		history(page.events),
		(from || page.next !== null) &&
			row(
				from && link("stream", { id }, "Newest events"),
				page.next !== null && link("stream", { id, from: page.next }, "Older events"),
			),
		page.begins_at > 0 && hint(`Events before version ${number(page.begins_at)} were removed.`),
	);
	return [
		heading(title, found && hasGlobalRole("admin") && editButton(id), appendButton(id)),
		found && remarks(found),
		lateWarning(stream),
		incompleteWarning(stream),
		plots && hasFewValues(page, stream) ? [events, plots] : [plots, events],
		cards(
			card("Aggregate", aggregate(id, first?.version ?? page.version, page.version)),
			card("Snapshots", snapshots(id)),
		),
	];
}

/** Whether no chart would have enough points. Removed events count, because roll-ups may stand in for them. */
function hasFewValues({ events, next, begins_at }, { fields }) {
	const values = ({ type }) => events.filter(({ event_type }) => event_type === type).length + (begins_at ?? 0);
	return next === null && fields.every((field) => values(field) < CHART_VALUES);
}

const editButton = (id) => button("Edit", () => editStream(id, () => dispatchEvent(new Event("hashchange"))));

function charts(stream, range, signal) {
	const others = fieldCharts(stream);
	const all = others.splice(0, STREAM_CHARTS).map((definition) => new Chart(definition, RANGES.get(range)));
	keepLive(() => all, signal);
	const download = csvButton(() => all);
	return [
		row(h("h2", {}, "Charts"), rangeLinks("stream", { id: stream.stream_id, range }), download),
		cards(all.map((chart) => chart.element)),
		others.length > 0 && card("More fields", row(others.map((each) => latestValue(each, stream)))),
	];
}

/** The values in `data` as pairs of a dotted name and a value. Arrays stay whole. */
function fieldsOf(data, keys = []) {
	if (!data || Object.getPrototypeOf(data) !== Object.prototype) return keys.length ? [[keys.join("."), data]] : [];
	const quoted = (key) => (/^[^."]+$/.test(key) ? key : JSON.stringify(key));
	return Object.entries(data).flatMap(([key, value]) => fieldsOf(value, [...keys, quoted(key)]));
}

/** A table with a column for each field. Data without fields, such as a bare number, is shown whole. */
function history(events) {
	const values = new Map(events.map((event) => [event, new Map(fieldsOf(event.data))]));
	const names = [...new Set([...values.values()].flatMap((fields) => [...fields.keys()]))];
	const { Version, Time, Type, Data } = EVENT_COLUMNS;
	const columns = { Version, Time, Type };
	for (const name of names.slice(0, SHOWN_FIELDS)) {
		// Trailing spaces make the key unique, and stop JavaScript from sorting numeric keys first.
		let label = `${visible(name, 256)} `;
		while (label in columns) label += " ";
		columns[label] = (event) => {
			const value = values.get(event).get(name);
			return value !== undefined && text(typeof value === "string" ? value : JSON.stringify(value), 40);
		};
	}
	const isBare = (event) => !values.get(event).size;
	if (events.some(isBare)) columns.Data = (event) => isBare(event) && Data(event);
	const more = names.length - SHOWN_FIELDS;
	return [
		h("div", { class: "fields", tabindex: 0 }, table(columns, events)),
		more > 0 && hint(`The table leaves out ${count(more, "field")}. Open an event to see all.`),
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
