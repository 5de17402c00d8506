// Chooses charts, words and a time range for the streams that /v1/latest describes.

import { h } from "../dom.js";
import { count, duration, number } from "../format.js";
import { nodeNowMs } from "../status.js";
import { badge, link, text, warning } from "../widgets.js";
import { RANGES } from "./ranges.js";

const SHOWN_READINGS = 200;
const MIN_READINGS = 10;
const USUAL_INTERVAL_US = 300e6;
const HOUR_MS = 3_600_000;

export const FAILED = "sensor failed"; // as the node's warning
export const AGE_UNKNOWN = "age unknown";
export const NO_VALUE = "–";

export const lateWarning = (stream) =>
	stream?.sampled && warning("Too many late events to search, so newer values may exist. Check the sensor's clock.");

const INCOMPLETE = {
	indexing: "Older events are still being read, so rarely sent fields may be missing for now.",
	too_many_fields: "This stream has too many fields to list them all. Its events have the others.",
	damaged: "Damaged events are left out, so values may be missing or old. The node's health says what to do.",
};

export const isIndexing = (stream) => stream.incomplete === "indexing";

export const incompleteWarning = (stream) => stream?.incomplete && warning(INCOMPLETE[stream.incomplete]);

/** Words for the fields that a list of streams leaves out, if there are any. */
export const moreFields = (stream) => stream.omitted_fields > 0 && count(stream.omitted_fields, "more field");

/** A field's latest value without its unit. A state is given in words if they are known. */
export const valueText = ({ kind, value, words = {} }) =>
	Object.hasOwn(words, value) ? words[value] : kind === "number" ? number(value) : String(value);

/** Whether a detector of a leak, smoke or gas reports danger. An open door is no hazard, nor is a diagnostic. */
export const isDanger = ({ hazard, diagnostic, value, alarm_state }) =>
	Boolean(hazard) && !diagnostic && String(value) === alarm_state;

export const reportsDanger = ({ fields }) => fields.some(isDanger);

/** Whether a field has a value to show. A failed one has none, but a detector may be destroyed by what it reported. */
export const hasValue = (info) => !info.failed || isDanger(info);

export const ageMs = ({ epoch_us }) => Math.max(0, nodeNowMs() - epoch_us / 1000);

/** Words for the age of a field's value. A retained value may have been old when it arrived. */
export function ago(info) {
	const age = duration(ageMs(info) / 1000);
	if (info.retained) return ageMs(info) > HOUR_MS ? `${AGE_UNKNOWN}, at least ${age}` : AGE_UNKNOWN;
	return ageMs(info) < 120_000 ? "just now" : `${age} ago`;
}

/** Whether a sensor has missed the readings that it usually sends. */
export const isSilent = ({ fields: [first] }) => nodeNowMs() * 1000 > (first?.silent_at_us ?? Infinity);

/** A field's latest value, as a link to its chart. It has its age if it may be much older than the stream's last event. */
export function latestValue({ title, unit, lines: [{ query, info }] }, stream) {
	const isOld = info.retained || info.failed || (stream.epoch_us - info.epoch_us) / 1000 > HOUR_MS;
	const shown = hasValue(info)
		? [text(`${valueText(info)} ${unit}`.trim()), isOld && ` (${ago(info)})`]
		: badge(false, FAILED);
	const value = h("span", { class: isDanger(info) && "danger" }, shown);
	return h("small", {}, link("chart", query, text(title, 40)), " ", value);
}

/** A chart definition for each field of a stream. */
export function fieldCharts({ stream_id: stream, fields }) {
	return fields.map((info) => {
		const { field, type, label, unit } = info;
		const repeated = fields.some((other) => other.field === field && other.type !== type);
		return {
			title: repeated ? `${label} (${type})` : label,
			unit: unit ?? "",
			lines: [{ query: { stream, type, field }, info, fields }],
		};
	});
}

/** The name of the shortest range that shows enough readings of at least half of `streams`. */
export function fittingRange(streams) {
	function neededMs({ epoch_us, first_epoch_us, fields }) {
		if (!epoch_us) return 0; // Damage hides the stream's times.
		const usualUs =
			fields.find(({ regular }) => regular)?.interval_us ||
			Math.max(USUAL_INTERVAL_US, ...fields.map(({ interval_us }) => interval_us ?? 0));
		const fromUs = Math.max(first_epoch_us, epoch_us - SHOWN_READINGS * usualUs);
		return Math.max(
			nodeNowMs() - Math.min(fromUs, epoch_us) / 1000,
			Math.min((MIN_READINGS * usualUs) / 1000, HOUR_MS),
		);
	}
	const needed = streams.map(neededMs).sort((a, b) => a - b)[streams.length >> 1] ?? 0;
	// A week and a few minutes of data still fits a week. Beyond a year, the next range would be mostly empty.
	return [...RANGES].find(([, ms]) => ms * 1.05 >= needed && ms <= RANGES.get("Year"))?.[0] ?? "All";
}
