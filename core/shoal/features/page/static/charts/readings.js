// Decides which live readings can be shown at once. The others may have failed, and wait until the node is asked again.
//
// The page knows the names of the flags with which gateways mark readings, but not what their values mean. It learns
// from the node: if a message was a stream's newest, and a field had not failed then, that message's flags are harmless.

import { eventMs, keysOf, member, overrideMs, valueAt } from "../fields.js";

/** These are the names in `FLAGS` of the node's `shoal.model.series.flags`. */
const FLAGS = [
	"q",
	"qc",
	"error",
	"status",
	"Status",
	"statusCode",
	"StatusCode",
	"status_code",
	"quality",
	"Quality",
	"qualityCode",
	"QualityCode",
];

const KEPT_EVENTS = 100;
const KEPT_FLAGS = 2000;

/** By the id of a stream with flags: its `waiting` events, the node's last `verdict`, and its `harmless` flags. */
const streams = new Map();

/** As in /v1/latest, an event that is dated after its arrival counts with its arrival time. */
export const readingMs = (event) => Math.min(eventMs(event), Date.parse(event.timestamp));

/** Whether an event has an unknown age, because a broker had retained its message. */
export const isRetained = ({ metadata }) => metadata?.retained === true;

/** A text that is equal for messages with the same flags on the way to a field, or null if an event has none. */
function flagsOf({ event_type, data }, field) {
	const isMissing = valueAt(data, field) === null;
	const found = [];
	let level = data;
	for (const [depth, key] of keysOf(field).entries()) {
		const flags = FLAGS.filter((name) => name !== key && member(level, name) !== null);
		// A flag without the field may be about the other keys beside it.
		if (flags.length) found.push([depth, flags.map((name) => [name, level[name]]), isMissing && Object.keys(level)]);
		level = member(level, key);
	}
	return found.length ? JSON.stringify([event_type, field, found]) : null;
}

/** The event and the verdict on it may arrive in either order. */
function learn({ waiting, verdict, harmless }) {
	const event = waiting.get(verdict?.version);
	if (!event) return;
	if (harmless.size > KEPT_FLAGS) harmless.clear();
	for (const { type, field, epoch_us } of verdict.working) {
		// The verdict says nothing about a late reading, or one in an ignored period.
		const laterMs = readingMs(event) - Math.floor(epoch_us / 1000);
		const isJudged = valueAt(event.data, field) === null ? laterMs > 0 : laterMs === 0;
		if (type === event.event_type && isJudged) harmless.add(flagsOf(event, field));
	}
	waiting.delete(verdict.version);
}

/** Learn from the streams of a response of /v1/latest, before live events change them. */
export function noteLatest(latest) {
	for (const { stream_id, version, fields } of latest) {
		const known = streams.get(stream_id);
		if (!known) continue;
		known.verdict = { version, working: fields.filter(({ failed }) => !failed).map((each) => ({ ...each })) };
		learn(known);
	}
}

/** Whether an event has flags that may mean that a field has failed. It need not have a value in that field. */
export function hasUnknownFlags(event, field) {
	const flags = flagsOf(event, field);
	if (!flags) return false;
	if (!streams.has(event.stream_id)) streams.set(event.stream_id, { waiting: new Map(), harmless: new Set() });
	const known = streams.get(event.stream_id);
	if (known.harmless.has(flags)) return false;
	known.waiting.set(event.version, event);
	if (known.waiting.size > KEPT_EVENTS) known.waiting.delete(known.waiting.keys().next().value);
	learn(known);
	return !known.harmless.has(flags);
}

/** Whether the codes or the overrides of a field of /v1/latest take a live reading out. */
export function isLeftOut({ codes, valid, ignore }, value, ms) {
	if (codes?.includes(value)) return true;
	if (typeof value === "number" && (value < (valid?.[0] ?? value) || value > (valid?.[1] ?? value))) return true;
	return Boolean(ignore?.some(([from, until]) => overrideMs(from) <= ms && ms <= overrideMs(until)));
}
