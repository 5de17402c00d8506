// The time ranges that charts offer. Each one ends now.

import { h } from "../dom.js";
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
	["All", Infinity],
]);

export function rangeLinks(view, parameters) {
	const rangeLink = (range) =>
		h(
			"a",
			{ href: address(view, { ...parameters, range }), "aria-current": range === parameters.range && "true" },
			range,
		);
	return h("nav", { "aria-label": "Time range" }, [...RANGES.keys()].map(rangeLink));
}
