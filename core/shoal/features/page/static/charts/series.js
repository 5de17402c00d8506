// Loads the lines of one query from the node, and extends them with live events.

import { getLocal, inStore } from "../api.js";
import { eventMs, keysOf, numberAt, pointer, valueAt } from "../fields.js";
import { alignedIntervals, widened } from "./ranges.js";

const GAP_INTERVALS = 3.5;
const MAX_LINES = 50;
const STATE_CHARACTERS = 32;

export const sameField = (one, other) => pointer(keysOf(one)) === pointer(keysOf(other));

/** Whether a stream's id matches a pattern with `*` and `?`. The lookaheads prevent backtracking. */
export function matches(pattern, id) {
	const [first, ...rest] = `${pattern.replace(/[$()+.[\\\]^{|}]/g, "\\$&").replaceAll("?", ".")}$`.split("*");
	return new RegExp(`^${first}${rest.map((part, index) => `(?=(.*?${part}))\\${index + 1}`).join("")}`, "su").test(id);
}

/** A point summarises the values from `start` to `ms`. */
const single = (ms, value) => ({ start: ms, ms, min: value, max: value, mean: value, last: value, count: 1 });

const hasValues = ({ series, points, previous }) => (series ?? points).length > 0 || previous;

/** The points of one stream. The first one may lie before the range. */
class Line {
	/** `info` describes the field, as in /v1/latest. */
	constructor(stream, label, points, info) {
		Object.assign(this, { stream, label, points });
		const distances = points.slice(1).map((point, index) => (point.ms - points[index].ms) / point.count);
		const usualMs = info?.interval_us / 1000 || distances.sort((a, b) => a - b)[(distances.length - 1) >> 1];
		/** Whether the sensor reports only changes, so that each value holds until the next. */
		this.stepped = info?.regular === false || !usualMs;
		this.maxGapMs = this.stepped ? Infinity : Math.max(5000, GAP_INTERVALS * usualMs);
	}

	/** The points, split at outages. Unless an outage follows, the last value is extended to `until`. */
	runs(until) {
		const { points } = this;
		const before = (index) => (points[index]?.start ?? until) - points[index - 1]?.ms || 0;
		// A sensor may have reported less often in the past. Then the neighbouring distances are long too.
		const isGap = (index) =>
			before(index) > Math.max(this.maxGapMs, GAP_INTERVALS * Math.min(before(index - 1), before(index + 1)));
		const runs = [];
		for (const [index, point] of points.entries()) {
			if (!index || isGap(index)) runs.push([]);
			runs.at(-1).push(point);
		}
		if (points.length && !isGap(points.length)) runs.at(-1).push(single(until, points.at(-1).last));
		return runs;
	}

	/** Drop the points before `from`. Keep the last one if it is the only point, or if its value still applies. */
	dropBefore(from) {
		const { points } = this;
		const kept = this.stepped || typeof points[0]?.last === "string" ? 1 : 0;
		while (points.length > 1 && points[kept].ms < from) points.shift();
	}

	merge(point, intervalMs) {
		const index = this.points.findLastIndex(({ start }) => start <= point.ms);
		const known = this.points[index];
		if (!known || point.ms >= known.start + intervalMs) return this.points.splice(index + 1, 0, point);
		if (point.min < known.min) known.min = point.min;
		if (point.max > known.max) known.max = point.max;
		if (point.ms >= known.ms) Object.assign(known, { ms: point.ms, last: point.last });
		known.count += 1;
		if (typeof point.last === "number") known.mean += (point.last - known.mean) / known.count;
	}
}

export class Series {
	lines = [];
	response = {};
	stale = true;
	#pending = null;
	#inUtc = false;

	/** `query` has parameters of /v1/series. All numbers are multiplied by `factor`. */
	constructor({ query, label = "", factor = 1, info }) {
		Object.assign(this, { label, factor, info });
		this.query = query.stream ? query : { ...query, stream_pattern: query.stream_pattern || "*" };
		if (!info) return;
		const value = info.kind === "number" ? info.value * factor : String(info.value);
		this.lines = [new Line(query.stream, label, [single(info.epoch_us / 1000, value)], info)];
	}

	async load(range, points) {
		const pending = []; // live events that the response may lack
		this.#pending = pending;
		this.stale = false;
		const { stream, stream_pattern, type, field } = this.query;
		const limit = stream ? null : MAX_LINES;
		try {
			const fields = new Map(this.info && [[stream, this.info]]);
			if (!this.info) {
				const isShown = (each) => sameField(each.field, field) && (!type || each.type === type);
				for (const each of (await getLocal(inStore("latest"), { stream, stream_pattern, limit, with_values: true }))
					.streams)
					if (each.fields.some(isShown)) fields.set(each.stream_id, each.fields.find(isShown));
			}
			const read = (states) => this.#read({ ...this.query, states, limit }, range, points);
			let states = fields.size > 0 && [...fields.values()].every(({ kind }) => kind !== "number");
			let response = await read(states);
			// /v1/latest leaves out a text that has not changed lately.
			if (!fields.size && !hasValues(response)) {
				const texts = await read(true);
				if (hasValues(texts)) [states, response] = [true, texts];
			}
			Object.assign(this, { states, response });
			this.lines = (response.series ?? [response]).map(({ stream_id = stream, points, previous }) => {
				const all = points.map((point) => this.#point(point));
				const rolledUpUntil = Date.parse(response.rolled_up_until);
				for (const point of all) point.rolledUp = point.start < rolledUpUntil;
				if (previous) all.unshift(single(previous.epoch_us / 1000, this.#scaled(previous.value)));
				return new Line(stream_id, stream ? this.label : stream_id, all, fields.get(stream_id));
			});
		} finally {
			this.#pending = this.info = null;
		}
		for (const event of pending) this.add(event, true);
	}

	/** Add a matching event and return true. With `counted`, the loaded points may already include it. */
	add(event, counted = false) {
		const { stream_id, event_type, data } = event;
		const { stream, stream_pattern, type, field, min_field = field, max_field = field } = this.query;
		if ((type && type !== event_type) || !(stream ? stream === stream_id : matches(stream_pattern, stream_id))) return;
		this.#pending?.push(event);
		this.stale ||= "data_base64" in event; // only the node decodes CBOR
		const value = this.states ? valueAt(data, field) : numberAt(data, field);
		if (value === null) return;
		if (this.states && (typeof value === "object" || value.length > STATE_CHARACTERS)) return;
		const line = this.lines.find((each) => each.stream === stream_id);
		// Only the node knows the kind and the interval of a new sensor.
		this.stale ||= line ? line.points.length < 4 || (this.states && typeof value === "number") : !this.response.next;
		if (!line) return;
		const point = single(eventMs(event), this.#scaled(value));
		if (!this.states)
			[point.min, point.max] = [min_field, max_field].map((name) => this.#scaled(numberAt(data, name) ?? value));
		if (counted && point.ms <= line.points.at(-1)?.ms) this.stale = true;
		else line.merge(point, this.response.interval_us / 1000);
		this.stale ||= line.points.length > 1000;
		return true;
	}

	/** Read `range` in about `points` intervals. Long ranges get intervals that are aligned, as roll-ups are. */
	async #read(query, range, points) {
		const read = (more) => getLocal(inStore("series"), { ...query, ...more, previous: Boolean(range.from) });
		// Without a range, the first response tells how long the series is.
		const all = range.from ? null : await read({ points });
		const lengthMs = all ? (all.interval_us / 1000) * points : Date.parse(range.until) - Date.parse(range.from);
		const { every, zone, ms } = alignedIntervals(lengthMs, points);
		if (all && !every) return all;
		const asked = every ? { ...widened(range, ms), every } : { ...range, points };
		if (zone && !this.#inUtc) {
			// UTC serves if the node does not know the zone, or if roll-ups span the zone's midnight.
			try {
				const response = await read({ ...asked, zone });
				if (!response.rolled_up_until) return response;
			} catch (error) {
				if (error.fields?.pointer !== "zone") throw error;
			}
			this.#inUtc = true;
		}
		const response = await read(asked);
		// The node leaves out a roll-up that begins before the range, which would look like an outage.
		const { from } = response.roll_up_us ? widened(range, response.roll_up_us / 1000) : asked;
		return from < asked.from ? read({ ...asked, from }) : response;
	}

	#scaled(value) {
		return this.states ? String(value) : value * this.factor;
	}

	#point({ epoch_us, last_epoch_us, count, ...values }) {
		const point = { start: (count > 1 ? epoch_us : last_epoch_us) / 1000, ms: last_epoch_us / 1000, count };
		for (const key of ["min", "max", "mean", "last"]) point[key] = this.#scaled(values[key] ?? values.last);
		return point;
	}
}
