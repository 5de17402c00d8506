// One event in full, and the events that its metadata relates it to.

import { inStore, read } from "../api.js";
import { causationCard } from "../causation-graph.js";
import { eventList, streamLink } from "../event-list.js";
import { eventMs, numericFields } from "../fields.js";
import { number } from "../format.js";
import { card, cards, facts, heading, link, payload, row, stack, text, time, warning } from "../widgets.js";

const ID_CHARACTERS = 1024;

export async function eventView({ stream, version, id }) {
	let event;
	try {
		event = await read(id ? inStore("events", id) : inStore("streams", stream, version), { stream: id && stream });
	} catch (error) {
		if (error.fields?.code !== "ambiguous") throw error;
		const choices = error.fields.candidates.map(({ stream_id }) =>
			link("event", { id, stream: stream_id }, text(stream_id)),
		);
		return [heading("Several streams have an event with this id"), card(null, choices)];
	}
	return [
		heading(["Event ", text(event.event_type)]),
		event.lost && warning("This event was lost to damage. Its type, data, id and time are not those of the original."),
		cards(
			stack(card("Details", details(event)), card("Metadata", payload(event, "metadata"))),
			stack(card("Data", payload(event, "data")), await causationCard(event)),
		),
	];
}

function details(event) {
	const { correlation_id, causation_id } = event.metadata ?? {};
	const isId = (value) => typeof value === "string" && value.length > 0 && value.length <= ID_CHARACTERS;
	const query = { stream: event.stream_id, type: event.event_type };
	const charts = numericFields(event.data).map((field) => link("chart", { ...query, field }, text(field)));
	return facts({
		Type: link("events", { type: event.event_type }, text(event.event_type, ID_CHARACTERS)),
		Stream: streamLink(event.stream_id),
		Version: number(event.version),
		Position: number(event.position),
		Time: time(eventMs(event)),
		Id: text(event.event_id, ID_CHARACTERS),
		Tags: event.tags?.length > 0 && row(event.tags.map((tag) => link("events", { tag }, text(tag, ID_CHARACTERS)))),
		Charts: charts.length > 0 && row(charts),
		Correlation: isId(correlation_id) && link("related", { correlation_id }, text(correlation_id)),
		"Caused by": isId(causation_id) && link("event", { id: causation_id }, text(causation_id)),
		Effects: link("related", { causation_id: event.event_id }, "Events that this one caused"),
	});
}

export function relatedView({ correlation_id, causation_id, after }, signal) {
	const query = { correlation_id, causation_id, after };
	const pageAt = (position) => ["related", { ...query, after: position }];
	const empty = `No event has this ${correlation_id ? "correlation_id" : "causation_id"} in its metadata.`;
	return [
		heading(correlation_id ? ["Correlation ", text(correlation_id)] : ["Caused by ", text(causation_id)]),
		eventList({ path: inStore("related"), query, pageAt, empty }, signal),
	];
}
