// Loads the lines of one query from the node, and extends them with live events.

import { getLocal, inStore } from "../api.js";
import { eventMs, keysOf, numberAt, pointer, valueAt } from "../fields.js";
import { offset, qualified } from "../format.js";
import { nodeNowMs } from "../status.js";
import { addReading, periodFor, wholePeriods } from "./bars.js";
import { Line, single } from "./line.js";
import { alignedIntervals, widened } from "./ranges.js";
import { hasUnknownFlags, isLeftOut, isRetained, noteLatest } from "./readings.js";

const MAX_LINES = 50;
const STATE_CHARACTERS = 32;

export const sameField = (one, other) => pointer(keysOf(one)) === pointer(keysOf(other));

/** Whether a stream's id matches a pattern with `*` and `?`. The lookaheads prevent backtracking. */
export function matches(pattern, id) {
	const [first, ...rest] = `${pattern.replace(/[$()+.[\\\]^{|}]/g, "\\$&").replaceAll("?", ".")}$`.split("*");
	return new RegExp(`^${first}${rest.map((part, index) => `(?=(.*?${part}))\\${index + 1}`).join("")}`, "su").test(id);
}

const hasValues = ({ series, points, previous }) => (series ?? points).length > 0 || previous;

export class Series {
	lines = [];
	response = {};
	stale = true;
	/** The titles of the streams, by their ids. */
	titles = new Map();
	/** All fields of the streams, by their ids. */
	fieldsOf = new Map();
	/** Whether the field is a counter, and the period of its bars if it is drawn so. */
	counter = false;
	period = null;
	/** Whether the intervals follow the calendar of a zone. */
	zoned = false;
	#pending = null;
	#inUtc = false;

	/** `query` has parameters of /v1/series. All numbers are multiplied by `factor`. `raw` draws a counter as a line. */
	constructor({ query, label = "", factor = 1, info, fields, raw }) {
		Object.assign(this, { label, factor, info, raw });
		this.query = query.stream ? query : { ...query, stream_pattern: query.stream_pattern || "*" };
		if (fields) this.fieldsOf.set(query.stream, fields);
		if (!info || (info.counter && !raw)) return;
		const value = info.kind === "number" ? info.value * factor : String(info.value);
		this.lines = [
			new Line(query.stream, label, info.value === null ? [] : [single(info.epoch_us / 1000, value)], info),
		];
	}

	async load(range, points) {
		const pending = []; // live events that the response may lack
		this.#pending = pending;
		this.stale = false;
		const { stream } = this.query;
		const limit = stream ? null : MAX_LINES;
		try {
			const fields = this.info ? new Map([[stream, this.info]]) : await this.#readFields(limit);
			const all = (test) => fields.size > 0 && [...fields.values()].every(test);
			const read = (states) => this.#read({ ...this.query, states, time_mean: !states, limit }, range, points);
			const counter = all((each) => each.counter && each.kind === "number");
			let states = all(({ kind }) => kind !== "number");
			let [response, period] =
				counter && !this.raw ? await this.#readBars({ ...this.query, limit }, range) : [await read(states), null];
			// /v1/latest leaves out a text that has not changed lately.
			if (!fields.size && !hasValues(response)) {
				const texts = await read(true);
				if (hasValues(texts)) [states, response] = [true, texts];
			}
			Object.assign(this, { states, period });
			const untilMs = Math.min(nodeNowMs(), Date.parse(range.until) || Infinity);
			const lines = (response.series ?? [response]).map(
				({ stream_id = stream, points, previous, increase_from_us, gaps_from_us = [] }) => {
					const all = points.map((point) => this.#point(point));
					const rolledUpUntil = Date.parse(response.rolled_up_until);
					for (const point of all) {
						point.rolledUp = point.start < rolledUpUntil;
						if (point.count > 1 && "time_mean" in point)
							point.weighedMs = Math.max(point.ms, Math.min(point.start + response.interval_us / 1000, untilMs));
					}
					if (previous) all.unshift(single(previous.epoch_us / 1000, this.#scaled(previous.value)));
					const [label, name] = stream ? [this.label] : [stream_id, this.titles.get(stream_id) ?? stream_id];
					const line = new Line(stream_id, label, all, fields.get(stream_id), name);
					// A sample has no gaps, and lacks most readings.
					if (response.sampled) line.holdMs = Math.max(line.holdMs, (2 * response.interval_us) / 1000);
					return Object.assign(line, { countedFromMs: increase_from_us / 1000, gapsFromUs: gaps_from_us });
				},
			);
			Object.assign(this, { lines, response, counter });
		} finally {
			this.#pending = this.info = null;
		}
		for (const event of pending) this.add(event, true);
	}

	/** How many readings have failed, or were taken out by the overrides. */
	get ignored() {
		return (this.response.series ?? [this.response]).reduce((sum, { ignored = 0 }) => sum + ignored, 0);
	}

	/** Add a matching event and return true. With `counted`, the loaded points may already include it. */
	add(event, counted = false) {
		const { stream_id, event_type, data } = event;
		const { stream, stream_pattern, type, field, min_field = field, max_field = field } = this.query;
		if ((type && type !== event_type) || !(stream ? stream === stream_id : matches(stream_pattern, stream_id))) return;
		this.#pending?.push(event);
		this.stale ||= "data_base64" in event; // only the node decodes CBOR
		const value = this.states ? valueAt(data, field) : numberAt(data, field);
		const line = this.lines.find((each) => each.stream === stream_id);
		if (hasUnknownFlags(event, line?.info?.field ?? field)) {
			this.stale ||= Boolean(line) || (value !== null && !this.response.next);
			return;
		}
		if (value === null) return;
		if (this.states && (typeof value === "object" || value.length > STATE_CHARACTERS)) return;
		// Only the node knows the kind and the interval of a new sensor.
		const isNew = this.period ? !line?.info?.interval_us : line?.points.length < 4;
		this.stale ||= line ? isNew || (this.states && typeof value === "number") : !this.response.next;
		if (!line) return;
		this.stale ||= !line.stepped && Math.abs(value * this.factor) < line.points.at(-1)?.last / 100; // it may rest from now on
		// Without `info`, the field's codes are unknown.
		if (line.info ? isLeftOut(line.info, value, eventMs(event)) : !this.states || this.ignored) {
			this.stale = true; // the node counts it
			return;
		}
		// The node tells whether the silence before this reading was an outage.
		this.stale ||= eventMs(event) > line.silentAtMs;
		if (!(eventMs(event) < Math.floor(line.points.at(-1)?.ms))) line.retained = isRetained(event);
		const point = single(eventMs(event), this.#scaled(value));
		if (!this.states)
			[point.min, point.max] = [min_field, max_field].map((name) => this.#scaled(numberAt(data, name) ?? value));
		if (counted && point.ms <= line.points.at(-1)?.ms) this.stale = true;
		else if (this.period) this.stale = !addReading(line, point, this.period) || this.stale;
		else line.merge(point, this.response.interval_us / 1000);
		this.stale ||= line.points.length > 1000;
		return true;
	}

	/** What /v1/latest says about the field in each stream. */
	async #readFields(limit) {
		const { stream, stream_pattern, type, field } = this.query;
		const { streams } = await getLocal(inStore("latest"), { stream, stream_pattern, limit, with_values: true });
		noteLatest(streams);
		const isShown = (each) => sameField(each.field, field) && (!type || each.type === type);
		const found = streams.filter(({ fields }) => fields.some(isShown));
		this.titles = new Map(found.map((each) => [each.stream_id, qualified(each)]));
		this.fieldsOf = new Map(found.map(({ stream_id, fields }) => [stream_id, fields]));
		return new Map(found.map(({ stream_id, fields }) => [stream_id, fields.find(isShown)]));
	}

	/** Read a counter's increase in the whole periods that cover `range`. Returns the response and the period. */
	async #readBars(query, range) {
		const get = (more) => getLocal(inStore("series"), { ...query, ...more });
		const [from, until] = [range.from, range.until].map(Date.parse);
		const lengthMs = range.from ? until - from : (await get({ points: 1 })).interval_us / 1000;
		async function read(period) {
			const [start, end] = range.from ? wholePeriods(period, from, until) : [];
			const whole = range.from && { from: Math.max(0, start) * 1000, until: end * 1000 - 1, previous: true };
			const inZone = (zone) => get({ ...whole, every: period.every, zone, increase: true });
			const response = await inZone(Intl.DateTimeFormat().resolvedOptions().timeZone).catch((error) => {
				if (error.fields?.pointer !== "zone") throw error;
				return inZone(offset(new Date())); // the node does not know the name
			});
			// A roll-up counts in one period, so a day's consumption would look like that of its first hour.
			const fitting = periodFor(lengthMs, response.roll_up_us / 1000 || 0);
			return fitting.ms > period.ms ? read(fitting) : [response, period];
		}
		this.zoned = true;
		return read(periodFor(lengthMs));
	}

	/** Read `range` in about `points` intervals. Long ranges get intervals that are aligned, as roll-ups are. */
	async #read(query, range, points) {
		const read = (more) => {
			this.zoned = Boolean(more.zone);
			return getLocal(inStore("series"), { ...query, ...more, previous: Boolean(range.from) });
		};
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

	#point({ epoch_us, last_epoch_us, count, increase, reset, time_mean, ...values }) {
		const point = { start: (count > 1 ? epoch_us : last_epoch_us) / 1000, ms: last_epoch_us / 1000, count };
		// States have no mean, and neither has a direction around north.
		for (const key of ["min", "max", "mean", "last"]) if (key in values) point[key] = this.#scaled(values[key]);
		if (time_mean !== undefined) point.time_mean = this.#scaled(time_mean);
		if (increase === undefined) return point;
		// The middle of the period is in the right one also if the node's offset differs from the browser's.
		return { ...point, start: this.period.start(epoch_us / 1000 + this.period.ms / 2), increase, reset };
	}
}
