// The points of one line in a chart: read from the node once, and then continued with live events.

import { get, inStore } from "./api.js";
import { happenedMs, numberAt, numericFields } from "./fields.js";

const POINTS = 240;
const SUGGESTED_FIELDS = 20;

export class Series {
  points = [];
  sampled = false;
  stale = false;
  /** If events lack a number in the field: the fields in which the last of them has one. Otherwise null. */
  otherFields = null;
  #intervalMs = 0;
  #pending = null;

  /** `query` has parameters of /v1/series. All values are multiplied by `factor`. */
  constructor({ query, label = "", factor = 1 }) {
    Object.assign(this, { query, label, factor });
  }

  async load(fromMs, untilMs) {
    const pending = []; // live events that the response may lack
    this.#pending = pending;
    this.stale = false;
    const range = { from: new Date(fromMs).toISOString(), until: new Date(untilMs).toISOString() };
    const response = await get(inStore("series"), {
      ...this.query,
      ...range,
      points: POINTS,
      consistency: "local",
    }).finally(() => (this.#pending = null));
    this.sampled = response.sampled;
    this.otherFields = response.numeric_fields ?? null;
    this.#intervalMs = response.interval_us / 1000;
    this.points = response.points.map(({ epoch_us, min, max, last }) => this.#point(epoch_us / 1000, min, max, last));
    for (const point of pending) this.#merge(point);
  }

  /** Add an event if it belongs to the series. */
  add(event) {
    const { stream_id, event_type, data } = event;
    const { stream, type, field, min_field = field, max_field = field } = this.query;
    if (type !== event_type || (stream && stream !== stream_id)) return;
    this.stale ||= "data_base64" in event; // only the node decodes CBOR
    const last = numberAt(data, field);
    this.otherFields = last === null ? numericFields(data, SUGGESTED_FIELDS) : null;
    if (last === null) return;
    const point = this.#point(
      happenedMs(event),
      numberAt(data, min_field) ?? last,
      numberAt(data, max_field) ?? last,
      last,
    );
    this.#pending?.push(point);
    this.#merge(point);
  }

  dropBefore(fromMs) {
    this.points = this.points.filter(({ ms }) => ms + this.#intervalMs >= fromMs).slice(-2 * POINTS);
  }

  #point(ms, min, max, last) {
    return { ms, min: min * this.factor, max: max * this.factor, last: last * this.factor };
  }

  #merge(point) {
    const index = this.points.findLastIndex(({ ms }) => ms <= point.ms);
    const known = this.points[index];
    if (!known || point.ms >= known.ms + this.#intervalMs) this.points.splice(index + 1, 0, point);
    else
      Object.assign(known, {
        min: Math.min(known.min, point.min),
        max: Math.max(known.max, point.max),
        last: point.last,
      });
  }
}
