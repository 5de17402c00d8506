// The limits of a retention policy in words and units.

import { count } from "../format.js";

// There are no months, whose length varies. A year has 365 days, as on the command line.
export const AGES_MS = { year: 365 * 86_400_000, day: 86_400_000, hour: 3_600_000, minute: 60_000, second: 1000 };
export const SIZES_BYTES = { GB: 1e9, MB: 1e6, kB: 1e3, byte: 1 };

/** `value` as a number and the largest of `units` that needs no rounding. */
export function inUnits(value, units) {
	const names = Object.keys(units);
	const unit = names.find((name) => value % units[name] === 0) ?? names.at(-1);
	return [value / units[unit], unit];
}

export const plural = (unit) => (unit.endsWith("B") ? unit : `${unit}s`);
export const age = (ms) => count(...inUnits(ms, AGES_MS));

export function size(bytes) {
	const [amount, unit] = inUnits(bytes, SIZES_BYTES);
	return `${amount.toLocaleString()} ${plural(unit)}`;
}

export const limits = ({ max_age_ms, max_count, max_bytes }) =>
	[max_age_ms && age(max_age_ms), max_count && count(max_count, "event"), max_bytes && size(max_bytes)]
		.filter(Boolean)
		.join(", ");

export function described(policy) {
	const { name, pattern, archive, roll_up_ms } = policy;
	const parts = [
		pattern !== name && `streams ${pattern}`,
		limits(policy),
		archive && `archive ${archive}`,
		roll_up_ms && `roll-ups of ${age(roll_up_ms)}`,
	];
	return `'${name}' (${parts.filter(Boolean).join(", ")})`;
}
