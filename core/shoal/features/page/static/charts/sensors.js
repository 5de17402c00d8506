// Chooses charts and a time range for the streams that /v1/latest describes.

import { keysOf } from "../fields.js";
import { nodeNowMs } from "../status.js";
import { warning } from "../widgets.js";
import { RANGES } from "./ranges.js";

const SHOWN_READINGS = 200;
const MIN_READINGS = 10;
const USUAL_INTERVAL_US = 300e6;
const HOUR_MS = 3_600_000;
// Only a name that ends with a unit has one. A "temperature" may be in Celsius or Fahrenheit.
const UNITS = new Map(
	Object.entries({ celsius: "°C", fahrenheit: "°F", percent: "%", hpa: "hPa", volts: "V", watts: "W", kwh: "kWh" }),
);

/** The unit that the name of a field ends with, if any. */
export const unitOf = (field) => UNITS.get(keysOf(field).at(-1).toLowerCase().split(/[ _]/).at(-1));

export const lateWarning = (stream) =>
	stream?.sampled && warning("Too many late events to search, so newer values may exist. Check the sensor's clock.");

/** A chart definition for each field of a stream. */
export function fieldCharts({ stream_id: stream, fields }) {
	return fields.map((info) => {
		const { field, type } = info;
		const name = keysOf(field).join(" ") || "value";
		const repeated = fields.some((other) => other.field === field && other.type !== type);
		return {
			title: repeated ? `${name} (${type})` : name,
			unit: unitOf(field),
			lines: [{ query: { stream, type, field }, info }],
		};
	});
}

/** The name of the shortest range that shows enough readings of at least half of `streams`. */
export function fittingRange(streams) {
	function neededMs({ epoch_us, first_epoch_us, fields }) {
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
	// A week and a few minutes of data still fits a week.
	return [...RANGES].find(([, ms]) => ms * 1.05 >= needed)[0];
}
