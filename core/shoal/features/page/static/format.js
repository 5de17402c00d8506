// Formats numbers, times and untrusted text.

const DECIMAL = new Intl.NumberFormat(undefined, { maximumFractionDigits: 2 });
const SMALL = new Intl.NumberFormat(undefined, { maximumSignificantDigits: 3 });
const pad = (value) => String(value).padStart(2, "0");

export function number(value) {
	const size = Math.abs(value);
	if (size >= 1e16 || (size > 0 && size < 1e-6)) return value.toExponential(2);
	return (size < 1 ? SMALL : DECIMAL).format(value + 0); // the sum turns -0 into 0
}

export const count = (value, noun) => `${number(value)} ${noun}${value === 1 ? "" : "s"}`;

export function bytes(value) {
	const power = Math.min(4, Math.floor(Math.log10(Math.max(1, value)) / 3));
	return `${SMALL.format(value / 1000 ** power)} ${["B", "kB", "MB", "GB", "TB"][power]}`;
}

export function duration(seconds) {
	const units = { year: 365 * 86400, day: 86400, hour: 3600, minute: 60 };
	const [unit, length] = Object.entries(units).find(([, each]) => seconds >= 2 * each) ?? ["second", 1];
	return count(Math.round(seconds / length), unit);
}

// Times are in the viewer's zone.
export const day = (date) => `${date.getFullYear()}-${pad(date.getMonth() + 1)}-${pad(date.getDate())}`;
export const timeOfDay = (date) => [date.getHours(), date.getMinutes(), date.getSeconds()].map(pad).join(":");

export function offset(date) {
	const minutes = Math.round(Math.abs(date.getTimezoneOffset()));
	return `${date.getTimezoneOffset() > 0 ? "-" : "+"}${pad(Math.floor(minutes / 60))}:${pad(minutes % 60)}`;
}

export const dateTime = (date) => `${day(date)} ${timeOfDay(date)} ${offset(date)}`;

/** Truncate to `limit` characters, and escape control characters that would reorder or hide text. */
export function visible(text, limit) {
	const escaped = (control) => `\\u${control.charCodeAt(0).toString(16).padStart(4, "0")}`;
	const shown = text.slice(0, limit).replace(/(?![\n\t])[\p{Cc}\u202a-\u202e\u2066-\u2069]/gu, escaped);
	return text.length > limit ? `${shown}…` : shown;
}

/** A stream's title or another `name` for it, with the part of its id that tells it from others with that title. */
export const qualified = ({ title, qualifier }, name = title) => (qualifier ? `${name} (${qualifier})` : name);
