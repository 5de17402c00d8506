// The limits of a retention policy in words and units, and the policies that a warning suggests.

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

/** The policies of the commands in a warning about the disk, each with its store. shoal.node.forecast.advice writes them. */
export function suggestedPolicies(problem) {
	const unquoted = (word) => word.replace(/'([^']*)'|"(')"/g, "$1$2");
	return [...problem.matchAll(/`shoal retention set ([^`]+)`/g)].map(([, command]) => {
		const words = command.match(/(?:'[^']*'|"'"|[^ '])+/g).map(unquoted);
		const pattern = words[0].startsWith("--") ? words.pop() : words.shift();
		const option = (name) => (words.includes(name) ? words[words.indexOf(name) + 1] : null);
		const maxAge = option("--max-age");
		return {
			store: option("--store") ?? "main",
			name: pattern,
			pattern,
			max_age_ms: maxAge && Math.round(Number.parseFloat(maxAge) * (maxAge.endsWith("d") ? AGES_MS.day : 1000)),
			max_count: Number(option("--max-count")) || null,
			max_bytes: Number(option("--max-bytes")) || null,
			archive: option("--archive"),
			roll_up_ms: option("--roll-up") && AGES_MS.hour,
		};
	});
}
