// Reads the time of events, and numbers in their data. A field is named by a JSON pointer, or by keys joined with dots.

/** When an event happened. The node leaves `clock_time` out if it equals `timestamp`. */
export const eventMs = (event) => Date.parse(event.clock_time ?? event.timestamp);

export const pointer = (keys) => keys.map((key) => `/${key.replaceAll("~", "~0").replaceAll("/", "~1")}`).join("");

export function keysOf(field) {
	if (!field.startsWith("/")) return field.split(".");
	return field
		.split("/")
		.slice(1)
		.map((key) => key.replaceAll("~1", "/").replaceAll("~0", "~"));
}

const DECIMAL = /^[ \t\r\n]*[+-]?(\d+\.?\d*|\.\d+)([eE][+-]?\d+)?[ \t\r\n]*$/;
const NUMBER_CHARACTERS = 64;

/** Whether `read` has kept a number as raw JSON, because a double would round it. */
const isLongNumber = (value) => JSON.isRawJSON?.(value);
const hasMembers = (value) => value && typeof value === "object" && !isLongNumber(value);

/** Convert a value to a number or null, like the node does. */
function asNumber(value) {
	const sum = value?.$sum !== undefined && Object.keys(value).length === 1 ? value.$sum : value;
	const plain = isLongNumber(sum) ? Number(sum.rawJSON) : sum;
	const written = typeof plain === "string" && plain.length <= NUMBER_CHARACTERS && DECIMAL.test(plain);
	const number = written || typeof plain === "boolean" ? Number(plain) : plain;
	return Number.isFinite(number) ? number : null;
}

// Strings and arrays have properties, such as `length`, that are not part of the data.
export const member = (value, key) =>
	hasMembers(value) && Object.prototype.propertyIsEnumerable.call(value, key) ? value[key] : null;

/** The value in a field, or null. A name with dots may also be a single key. */
export const valueAt = (data, field) =>
	keysOf(field).reduce(member, data) ?? (field.startsWith("/") ? null : member(data, field));

export const numberAt = (data, field) => asNumber(valueAt(data, field));

/** Up to `limit` fields that hold numbers. */
export function numericFields(data, limit = 100) {
	const found = [];
	function visit(value, keys) {
		if (found.length === limit) return;
		if (keys.length && asNumber(value) !== null)
			found.push(keys.every((key) => /^[^./]+$/.test(key)) ? keys.join(".") : pointer(keys));
		else if (hasMembers(value)) for (const [key, each] of Object.entries(value)) visit(each, [...keys, key]);
	}
	visit(data, []);
	return found;
}

/** A time of an override, which is RFC 3339 or microseconds. */
export const overrideMs = (time) => Number(time) / 1000 || new Date(time).getTime();
