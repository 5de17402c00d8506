// Reads the time of events, and numbers in their data. A field is named by a JSON pointer, or by keys joined with dots.

/** When an event happened. The board leaves `clock_time` out if it equals `timestamp`. */
export const happenedMs = (event) => Date.parse(event.clock_time ?? event.timestamp);

export const pointer = (keys) => keys.map((key) => `/${key.replaceAll("~", "~0").replaceAll("/", "~1")}`).join("");

export function keysOf(field) {
  if (!field.startsWith("/")) return field.split(".");
  return field
    .split("/")
    .slice(1)
    .map((key) => key.replaceAll("~1", "/").replaceAll("~0", "~"));
}

function asNumber(value) {
  const plain = value?.$sum ?? value;
  return Number.isFinite(plain) ? plain : null;
}

/** The number in a field, or null. */
export const numberAt = (data, field) => asNumber(keysOf(field).reduce((value, key) => value?.[key], data));

/** Up to `limit` fields that hold numbers. */
export function numericFields(data, limit = 100) {
  const found = [];
  function visit(value, keys) {
    if (found.length === limit) return;
    if (keys.length && asNumber(value) !== null)
      found.push(keys.every((key) => /^[^./]+$/.test(key)) ? keys.join(".") : pointer(keys));
    else if (value && typeof value === "object")
      for (const [key, each] of Object.entries(value)) visit(each, [...keys, key]);
  }
  visit(data, []);
  return found;
}
