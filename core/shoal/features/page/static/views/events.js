// Searches events, and shows new ones as they arrive.

import { inStore } from "../api.js";
import { BOARD_PREFIX } from "../charts/board.js";
import { eventList } from "../event-list.js";
import { field, searchForm } from "../forms.js";
import { address, heading, link, tokenLimit } from "../widgets.js";
import { appendButton } from "./append.js";

export { eventView, relatedView } from "./event.js";

export function eventsView(parameters, signal) {
	const { stream, type, tag, since, until, after, readings } = parameters;
	// A search for a type or for a board's stream also asks for the readings.
	const hidesReadings = !readings && !type && !stream?.startsWith(BOARD_PREFIX);
	const withZone = (local) => local && new Date(local).toISOString();
	const query = {
		stream_pattern: stream,
		types: type,
		tags: tag,
		since: withZone(since),
		until: withZone(until),
		after,
	};
	const fields = [
		field("Stream", "stream", { value: stream, placeholder: "bed-*" }),
		field("Type", "type", { value: type }),
		field("Tag", "tag", { value: tag }),
		field("From", "since", { value: since, type: "datetime-local" }),
		field("Until", "until", { value: until, type: "datetime-local" }),
	];
	const empty = Object.values(query).some(Boolean)
		? "No event matches. Types and tags must match exactly; in a stream's name, * stands for any text."
		: "There are no events yet. Append one here or with `shoal append`, and it appears at once.";
	const toggle = link(
		"events",
		{ ...parameters, readings: readings ? null : "shown" },
		`${readings ? "Hide" : "Show"} the board's readings`,
	);
	const pageAt = (position) => ["events", { ...parameters, after: position }];
	return [
		heading("Events", appendButton(), (readings || hidesReadings) && toggle),
		searchForm(fields, (values) => location.assign(address("events", { ...values, readings }))),
		tokenLimit("the events of the streams"),
		// The node leaves out the board's readings. There is one each second, so a page would transfer thousands.
		eventList({ path: inStore("events"), query: { ...query, board_readings: !hidesReadings }, pageAt, empty }, signal),
	];
}
