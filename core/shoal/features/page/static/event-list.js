// Tables of events, newest first.

import { read } from "./api.js";
import { h, patch } from "./dom.js";
import { eventMs } from "./fields.js";
import { count, number } from "./format.js";
import { onEvents } from "./live.js";
import { recovering } from "./recovery.js";
import { badge, button, card, hint, link, problem, row, stack, table, tableRows, text, time } from "./widgets.js";

export const PAGE_EVENTS = 25;
const MAX_REQUESTS = 20;
const GAP = "Events may be missing here, because retention or scavenging has removed some.";

/** An event's type. A placeholder gets a badge instead, which no type can imitate. */
const typeLabel = (event) => (event.lost ? badge(false, "lost to damage") : text(event.event_type));
export const eventLink = (event) =>
	link("event", { stream: event.stream_id, version: event.version }, typeLabel(event));
export const streamLink = (id) => link("stream", { id }, text(id));

export const EVENT_COLUMNS = {
	Time: (event) => time(eventMs(event)),
	Type: eventLink,
	Stream: (event) => streamLink(event.stream_id),
	Version: (event) => number(event.version),
	Data: (event) => h("code", { class: "excerpt" }, text(JSON.stringify(event.data) ?? event.data_content_type, 200)),
};

/** The newest events after the position `known`. The node limits each scan, so this may take several requests. */
async function readBackward(path, query, known) {
	const found = { events: [], next: query.after };
	for (let requests = 0; requests < MAX_REQUESTS; requests++) {
		const page = await read(path, {
			...query,
			after: found.next,
			direction: "backward",
			limit: PAGE_EVENTS - found.events.length,
		});
		found.events.push(...page.events.filter((event) => event.position > known));
		found.head ??= page.head;
		found.next = page.next;
		found.removed ||= page.removed_through;
		if (found.events.length === PAGE_EVENTS || found.next <= known + 1) break;
	}
	return found;
}

/** Like readBackward, but usually needs one request, which returns only new events. */
async function readSince(path, query, known) {
	const page = known > 0 && (await read(path, { ...query, after: known, limit: PAGE_EVENTS }));
	if (!page || page.next < page.head) return readBackward(path, query, known);
	return { events: page.events.reverse(), head: page.head, next: known + 1, removed: page.removed_through };
}

/**
 * The events that `path` returns for `query`. Without `query.after`, the table follows new events.
 * `pageAt` gives the view and the parameters that show the events before a position, or the newest for null.
 * `empty` explains what to do if there are none.
 * Without `empty`, the list is hidden until it has an event or an error.
 */
export function eventList({ path, query, pageAt, empty }, signal) {
	const element = table(EVENT_COLUMNS, []);
	const [body] = element.tBodies;
	const footer = stack(hint("Searching…"));
	const title = query.after
		? h("h2", {}, "Older events")
		: row(h("h2", {}, "Newest events"), button("Pause", togglePause));
	const whole = card(null, title, element, footer);
	// The table shows all matches from position `next` to `head`.
	let [positions, head, next] = [[], 0, 0];
	// This is the last position at which retention may have removed a match.
	let removed = 0;
	let paused = false;

	function show(page) {
		const continues = head > 0 && page.next <= head + 1;
		if (!continues) [positions, next, removed] = [[], page.next, 0];
		removed = Math.max(removed, page.removed ?? 0);
		head = page.head;
		positions.unshift(...page.events.map((event) => event.position));
		if (positions.splice(PAGE_EVENTS).length) next = positions.at(-1);
		body.prepend(...tableRows(EVENT_COLUMNS, page.events));
		while (body.rows.length > positions.length) body.deleteRow(-1);
	}

	async function readNew() {
		if (paused) return;
		show(await readSince(path, query, head));
		const nothing =
			next > 1 ? `Nothing was found so far, and ${count(next - 1, "older event")} remain to be searched.` : empty;
		const gap = removed > 0 && removed >= next && hint(GAP);
		const newest = query.after && link(...pageAt(null), "Newest events");
		const older = next > 1 && link(...pageAt(next), "Older events");
		patch(footer, !positions.length && hint(nothing), gap, (newest || older) && row(newest, older));
	}

	const update = recovering(signal, readNew, (error) => {
		whole.hidden = !error && !empty && !positions.length;
		element.hidden = !positions.length;
		if (!error) return;
		patch(footer, problem(error));
		// The store may have been restored to an earlier position, so that it refuses the known one.
		if (head > 0 && !error.retryable) update();
		head = 0;
	});

	function togglePause({ target }) {
		paused = !paused;
		target.textContent = paused ? "Resume" : "Pause";
		update();
	}

	element.hidden = true;
	whole.hidden = !empty;
	update();
	if (!query.after) onEvents(signal, update);
	return whole;
}
