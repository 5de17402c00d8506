// The time ranges that charts offer, each of which ends now, and the intervals in which they are read.

import { h } from "../dom.js";
import { nodeNowMs } from "../status.js";
import { address } from "../widgets.js";

export const DAY_MS = 86_400_000;

export const RANGES = new Map([
	["1 min", 60_000],
	["10 min", 600_000],
	["Hour", 3_600_000],
	["Day", DAY_MS],
	["Week", 7 * DAY_MS],
	["Month", 30 * DAY_MS],
	["Year", 365 * DAY_MS],
	["10 years", 3653 * DAY_MS],
	["All", Infinity],
]);

const UNITS_MS = { m: 60_000, h: 3_600_000, d: DAY_MS, w: 7 * DAY_MS, mo: 30 * DAY_MS };
const STEPS = "5m 10m 15m 30m 1h 2h 3h 6h 12h 1d 2d 4d 1w 2w 1mo 3mo 12mo".split(" ");

const stepMs = (step) => Number.parseInt(step, 10) * UNITS_MS[step.replace(/\d+/, "")];

/** The viewer's zone. If its midnight would split hourly roll-ups, as in India, the nearest zone of whole hours. */
function zone() {
	const hours = new Date().getTimezoneOffset() / 60;
	if (Number.isInteger(hours)) return Intl.DateTimeFormat().resolvedOptions().timeZone;
	return `Etc/GMT${hours > 0 ? "+" : ""}${Math.round(hours)}`;
}

/** `every`, `zone` and the length `ms` of about `points` intervals of the calendar. Short ranges get none. */
export function alignedIntervals(lengthMs, points) {
	const every = lengthMs > 2 * DAY_MS && STEPS.find((step) => lengthMs / stepMs(step) <= 1.6 * points);
	return every ? { every, zone: stepMs(every) < DAY_MS ? null : zone(), ms: stepMs(every) } : {};
}

/** A range whose ends are moved outwards to multiples of `ms`, or of a day, so that they split no roll-up. */
export function widened({ from, until }, ms) {
	if (!from) return {};
	const step = Math.min(ms, DAY_MS);
	const floor = (time) => Math.floor(Date.parse(time) / step) * step;
	const end = Math.max(Date.parse(until), Math.min(floor(until) + step - 1, nodeNowMs()));
	return { from: new Date(floor(from)).toISOString(), until: new Date(end).toISOString() };
}

export function rangeLinks(view, parameters) {
	const rangeLink = (range) =>
		h(
			"a",
			{ href: address(view, { ...parameters, range }), "aria-current": range === parameters.range && "true" },
			range,
		);
	return h("nav", { "aria-label": "Time range" }, [...RANGES.keys()].map(rangeLink));
}
