// The points of one stream, and where they are joined.

import { overrideMs } from "../fields.js";

const GAP_INTERVALS = 3.5;
const REST_INTERVALS = 12; // a setting that changes a few times a week holds for days
const MIN_GAP_MS = 5000;
const HOLD_MS = 25 * 3_600_000; // as in the node's time_mean

/** A point summarises the values from `start` to `ms`. */
export const single = (ms, value) => ({ start: ms, ms, min: value, max: value, mean: value, last: value, count: 1 });

/** The value at which a point is drawn. A lone reading is drawn as it is, at its own time. */
export const levelOf = ({ count, time_mean, mean, last }) => (count > 1 ? (time_mean ?? mean ?? last) : last);

/** Whether the shorter way between two compass directions leads through north. Boats send radians. */
export const spansNorth = (one, other) => Math.abs(one - other) > (Math.max(one, other) <= 2 * Math.PI ? Math.PI : 180);

/** Until when a line in steps stays at a point's level. A mean over time covers its whole interval. */
export const levelUntil = ({ ms, weighedMs = ms }, next) => Math.max(ms, Math.min(weighedMs, next?.start ?? ms));

const median = (numbers) => numbers.toSorted((a, b) => a - b)[(numbers.length - 1) >> 1];

/** The mean time between the readings of the point after the one with `index`, or 0 at the ends. */
const paceAfter = (points, index) => (points[index + 1]?.ms - points[index]?.ms) / points[index + 1]?.count || 0;

/** The first points may lie before the range. */
export class Line {
	/** The times at which the node says that a number ceased to hold. */
	gapsFromUs = [];

	/** `info` describes the field, as in /v1/latest. `label` identifies the line, and `name` is shown. */
	constructor(stream, label, points, info, name = label) {
		Object.assign(this, { stream, label, points, info, name });
		const usualMs =
			info?.interval_us / 1000 || median(points.slice(1).map((_, index) => paceAfter(points, index))) || 0;
		/** Whether the sensor reports only changes, so that each value holds until the next. */
		this.stepped = info?.regular === false || !usualMs;
		/** How long a value holds at most. */
		this.holdMs = this.stepped
			? info?.silent_after_us / 1000 || Math.max(HOLD_MS, REST_INTERVALS * usualMs)
			: Math.max(HOLD_MS, GAP_INTERVALS * usualMs);
		/** How long a sensor with a steady pace may be silent. */
		this.maxGapMs = Math.max(MIN_GAP_MS, info?.lossy ? info.silent_after_us / 1000 : GAP_INTERVALS * usualMs);
		/** Whether the newest value has an unknown age. */
		this.retained = Boolean(info?.retained);
	}

	/** Whether the newest reading has failed, and no live one has followed. */
	get failed() {
		return Boolean(this.info?.failed) && !(this.points.at(-1)?.ms > this.info.unusable_since_us / 1000);
	}

	/** The time from which the node counts the sensor as silent. Live readings put it off. */
	get silentAtMs() {
		const { silent_at_us, silent_after_us, unusable_since_us } = this.info ?? {};
		if (this.points.at(-1)?.ms <= unusable_since_us / 1000) return silent_at_us / 1000;
		return silent_at_us ? Math.max(silent_at_us / 1000, this.points.at(-1)?.ms + silent_after_us / 1000) : Infinity;
	}

	/** The word for a state. Other values are returned as they are. */
	word(value) {
		const words = this.info?.words;
		return typeof value === "string" && words && Object.hasOwn(words, value) ? words[value] : value;
	}

	/** The time until which the value of `point` holds, or Infinity if it lasts until the point `next`. */
	#heldUntil(point, next) {
		// Other messages of the sensor show that its newest value still holds.
		const aliveMs = this.stepped && point.ms >= this.info?.epoch_us / 1000 && this.info.silent_at_us / 1000;
		const limitMs = Math.max(point.ms + this.holdMs, aliveMs || 0);
		const ignored = (this.info?.ignore ?? []).map(([from]) => overrideMs(from)).filter((ms) => ms > point.ms);
		const gapUs = [...this.gapsFromUs, this.info?.unusable_since_us].find((us) => us / 1000 >= point.ms);
		// A point begins with its interval, so a gap before its first reading may lie after its start.
		const gapMs = Math.min(gapUs / 1000 || Infinity, ...ignored);
		return Math.min(next?.start <= limitMs ? Infinity : limitMs, next?.ms <= gapMs ? Infinity : gapMs);
	}

	/**
	 * Whether a steady sensor fell silent after the point with `index`, where the node's gaps cannot tell that:
	 * after the newest reading, and between states. A slower pace on either side of the silence explains it.
	 */
	#fellSilent(index, until) {
		const { points } = this;
		if (this.stepped) return false;
		const silenceMs = (points[index + 1]?.start ?? until) - points[index].ms;
		if (index === points.length - 1 && points[index].ms >= this.info?.epoch_us / 1000) return silenceMs > this.maxGapMs;
		const paceMs = Math.max(paceAfter(points, index - 1), paceAfter(points, index + 1));
		return this.holds && silenceMs > Math.max(this.maxGapMs, GAP_INTERVALS * paceMs);
	}

	/** The points, split at gaps. Points that are `added` extend them to the time at which a value ceased to hold. */
	runs(from, until) {
		const { points } = this;
		const added = (ms, value) => ({ ...single(ms, value), added: true });
		const runs = [[]];
		const skipped = points.findLastIndex(({ ms }) => ms < from);
		for (const [index, point] of points.entries()) {
			if (index < skipped) continue;
			runs.at(-1).push(point);
			const next = points[index + 1];
			const heldMs = this.#heldUntil(point, next);
			if (this.#fellSilent(index, Math.min(heldMs, until))) runs.push([]);
			else if (heldMs < Infinity) {
				if (heldMs > point.ms) runs.at(-1).push(added(Math.min(heldMs, until), point.last));
				runs.push([]);
			}
		}
		const [first, second] = runs[0];
		// A slope from a point before the range would be drawn too steep.
		if (second && first.ms < from && !this.holds) runs[0][0] = added(from, levelOf(second));
		return runs.filter((run) => run.at(-1)?.ms >= from);
	}

	/** Whether each value is drawn level until the next. */
	get holds() {
		return this.stepped || typeof this.points[0]?.last === "string";
	}

	/** The point that `runs` show at the time `ms`, if any. A lone point is a dot, which reaches `dotMs` to each side. */
	at(runs, ms, dotMs) {
		const covers = (slack) => (run) => run[0].start - slack <= ms && ms <= run.at(-1).ms + slack;
		const run = runs.find(covers(0)) ?? runs.find((each) => each.length === 1 && covers(dotMs)(each));
		if (!run) return null;
		const index = run.findLastIndex(({ start }) => start <= ms);
		const [before, after] = [run[Math.max(0, index)], run[index + 1]];
		const reading = before.added ? run[index - 1] : before;
		if (this.holds)
			return ms > levelUntil(reading, after) ? { ...single(ms, reading.last), readMs: reading.ms } : reading;
		return after && ms > before.ms && after.ms - ms < ms - before.ms ? after : before;
	}

	/** Drop the points before `from`, except for the last two, which tell the pace and the value at that time. */
	dropBefore(from) {
		while (this.points[2]?.ms < from) this.points.shift();
	}

	merge(point, intervalMs) {
		const index = this.points.findLastIndex(({ start }) => start <= point.ms);
		const known = this.points[index];
		if (!known || point.ms >= known.start + intervalMs) return this.points.splice(index + 1, 0, point);
		const weighedMs = known.weighedMs ?? known.ms;
		if (typeof point.last === "number" && point.ms > weighedMs) {
			const share = (point.ms - weighedMs) / (point.ms - known.start);
			Object.assign(known, { time_mean: levelOf(known) + share * (known.last - levelOf(known)), weighedMs: point.ms });
		}
		if (point.min < known.min) known.min = point.min;
		if (point.max > known.max) known.max = point.max;
		if (point.ms >= known.ms) Object.assign(known, { ms: point.ms, last: point.last });
		known.count += 1;
		if (typeof known.mean === "number") known.mean += (point.last - known.mean) / known.count;
		// The mean of 350° and 10° would be south.
		if (this.info?.direction && spansNorth(known.min, known.max)) known.mean = known.time_mean = undefined;
	}
}
