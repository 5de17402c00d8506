// The axes of a chart.

import { bytes, timeOfDay } from "../format.js";
import { DAY_MS } from "./ranges.js";

const SECONDS = [1, 5, 15, 30, 60, 120, 300, 900, 1800, 3600, 7200, 10_800, 21_600, 43_200];
const MONTH_MS = 30 * DAY_MS;
const STEPS_MS = [
	...SECONDS.map((each) => each * 1000),
	...[1, 2, 4, 7, 14].map((each) => each * DAY_MS),
	...[1, 2, 3, 6, 12, 24, 60, 240, 1200, 24_000].map((each) => each * MONTH_MS),
];
const DAY = new Intl.DateTimeFormat(undefined, { day: "numeric", month: "short" });
const MONTH = new Intl.DateTimeFormat(undefined, { month: "short" });
const DIGITS = new Intl.NumberFormat(undefined, { maximumSignificantDigits: 15 });

const exponent = (value) => Math.floor(Math.log10(Math.abs(value)));
export const clamp = (value, low, high) => Math.max(low, Math.min(high, value));

/** Where `value` lies between `from` and `to`, from 0 to 100. Halving avoids an overflow. */
export const percent = (value, from, to) =>
	Number(clamp(((value / 2 - from / 2) / (to / 2 - from / 2)) * 100 || 0, 0, 100).toFixed(2));

/** Ticks at round values that cover `min` to `max` in about `parts` steps. */
export function valueTicks(min, max, parts) {
	const constant = max - min <= Math.abs(max) * 1e-12;
	const minStep = Math.max(constant ? Math.abs(max) / 100 || 1 : max / parts - min / parts, 1e-300);
	const step = [1, 2, 5, 10]
		.map((each) => each * 10 ** exponent(minStep))
		.find((each) => each >= Math.min(minStep, 1e308));
	const first = Math.floor(min / step) - (constant && min ? 1 : 0);
	const length = Math.ceil(max / step) + (constant ? 2 : 1) - first;
	const tick = (_, index) => clamp((first + index) * step, -Number.MAX_VALUE, Number.MAX_VALUE);
	return { step, ticks: [...new Set(Array.from({ length }, tick))] };
}

/** A value with its unit, and with enough digits to show a difference of `step`. */
export function formatValue(value, unit, step = 1) {
	if (typeof value === "string") return value;
	if (unit === "B/s") return `${bytes(value)}/s`;
	const size = value && exponent(value);
	const digits = clamp(size - Math.min(exponent(step), size < 12 ? -2 : 308), 2, 14);
	const rounded = value.toExponential(digits);
	return `${size >= 12 || size < -6 ? rounded.replace(/\.?0*e/, "e") : DIGITS.format(rounded)} ${unit}`.trim();
}

/** At most `limit` round times of the viewer's zone, as pairs of a time and its label. */
export function timeTicks(from, until, limit) {
	const step = STEPS_MS.find((each) => each * limit >= until - from) ?? STEPS_MS.at(-1);
	const start = new Date(from);
	const [year, month, day] = [start.getFullYear(), start.getMonth(), start.getDate()];
	const months = step / MONTH_MS;
	const stride = Math.min(step, 900_000); // every zone differs from UTC by quarters of an hour
	// Daylight saving time changes the length of days, so use calendar arithmetic.
	function candidate(index) {
		if (months >= 1) return new Date(year, index * months - ((year * 12) % months));
		if (step >= DAY_MS) return new Date(year, month, day + index);
		return new Date((Math.floor(from / stride) + index) * stride);
	}
	const ticks = [];
	for (let index = 0, date = candidate(0); date <= until; date = candidate(++index)) {
		const local = date - date.getTimezoneOffset() * 60_000;
		const round = months >= 1 || (step < DAY_MS ? local : local - (local % DAY_MS)) % step === 0;
		if (!round || date < from || date - ticks.at(-1)?.[0] < step * 0.6) continue;
		let label = timeOfDay(date).slice(0, step < 60_000 ? 8 : 5);
		if (months >= 1) label = date.getMonth() ? MONTH.format(date) : date.getFullYear();
		else if (step >= DAY_MS || local % DAY_MS === 0) label = DAY.format(date);
		ticks.push([date.getTime(), label]);
	}
	return ticks;
}
