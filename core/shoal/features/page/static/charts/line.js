// The points of one stream, and where they are joined.

import { overrideMs } from "../fields.js";

const GAP_INTERVALS = 3.5;
const REST_INTERVALS = 12; // a setting that changes a few times a week holds for days
const MIN_GAP_MS = 5000;
const NEIGHBOURS = 12;
const HOUR_MS = 3_600_000;
const HOLD_MS = 25 * HOUR_MS; // as in the node's time_mean

/** A point summarises the values from `start` to `ms`. */
export const single = (ms, value) => ({ start: ms, ms, min: value, max: value, mean: value, last: value, count: 1 });

/** The value at which a point is drawn. A lone reading is drawn as it is, at its own time. */
export const levelOf = ({ count, time_mean, mean }) => (count > 1 ? (time_mean ?? mean) : mean);

/** Until when a line in steps stays at a point's level. A mean over time covers its whole interval. */
export const levelUntil = ({ ms, weighedMs = ms }, next) => Math.max(ms, Math.min(weighedMs, next?.start ?? ms));

const median = (numbers) => numbers.toSorted((a, b) => a - b)[(numbers.length - 1) >> 1];

/** The mean time between the readings of each point. The first point has none. */
const pacesOf = (points) => points.slice(1).map((point, index) => (point.ms - points[index].ms) / point.count);

/** The longest time between readings that is normal among `paces`. It is their median if they are steady. */
function normalMs(paces) {
	const usual = median(paces) ?? 0;
	const steady = paces.filter((each) => each <= 1.5 * usual && each >= usual / 1.5).length >= 0.7 * paces.length;
	return steady ? usual : Math.max(...paces);
}

/** The first points may lie before the range. */
export class Line {
	/** `info` describes the field, as in /v1/latest. `label` identifies the line, and `name` is shown. */
	constructor(stream, label, points, info, name = label) {
		Object.assign(this, { stream, label, points, info, name });
		const usualMs = info?.interval_us / 1000 || median(pacesOf(points));
		/** Whether the sensor reports only changes, so that each value holds until the next. */
		this.stepped = info?.regular === false || !usualMs;
		/** How long the sensor may be silent at its present pace. */
		this.maxGapMs = this.stepped
			? info?.silent_after_us / 1000 || Math.max(HOLD_MS, REST_INTERVALS * (usualMs || 0))
			: Math.max(MIN_GAP_MS, info?.lossy ? info.silent_after_us / 1000 : GAP_INTERVALS * usualMs);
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

	/** Whether a pause after `point` may be an outage although its value could hold. States and zeros rest for long. */
	#isSuspect({ last }, pauseMs) {
		return typeof last === "number" && last !== 0 && pauseMs > HOUR_MS;
	}

	/** The time until which the value of `point` holds in a line in steps, if no reading follows. */
	#heldUntil(point) {
		// Other messages of the sensor show that its newest value still holds.
		const aliveMs = point.ms >= this.info?.epoch_us / 1000 && this.info.silent_at_us / 1000;
		const ignored = (this.info?.ignore ?? []).map(([from]) => overrideMs(from)).filter((ms) => ms > point.ms);
		const gapUs = [...(this.gapsFromUs ?? []), this.info?.unusable_since_us].find((us) => us / 1000 >= point.ms);
		return Math.min(Math.max(point.ms + this.maxGapMs, aliveMs || 0), gapUs / 1000 || Infinity, ...ignored);
	}

	/**
	 * A function that tells whether an outage follows the point with an index.
	 * A sensor's pace may have changed, so each silence is compared with the readings on both of its sides.
	 */
	#outages(until) {
		const { points } = this;
		const paces = pacesOf(points);
		const silence = (index) => (points[index + 1]?.start ?? until) - points[index].ms;
		const spacing = (index) => (index in paces ? Math.max(paces[index], silence(index)) : 0);
		/** Whether a sensor without a pace sent many readings next to a silence, for long and with only short pauses. */
		function isBusyAround(index, isShort) {
			let [readings, busyMs] = [0, 0];
			for (const step of [-1, 1])
				for (let each = index + step; each in paces && isShort(spacing(each)); each += step) {
					readings += points[each + 1].count;
					busyMs += points[each + 1].ms - points[each].ms;
				}
			return readings >= 2 * NEIGHBOURS && busyMs >= Math.min(silence(index), HOLD_MS / 2);
		}
		return (index) => {
			const exceeds = (ms) => silence(index) > Math.max(MIN_GAP_MS, GAP_INTERVALS * ms);
			if (this.stepped) return this.#isSuspect(points[index], silence(index)) && isBusyAround(index, exceeds);
			const isLast = index === paces.length;
			const isNewest = isLast && points[index].ms >= this.info?.epoch_us / 1000;
			if (isNewest || paces.length < (isLast ? 1 : 2)) return silence(index) > this.maxGapMs;
			// Three long silences in a row are a slow pace. At the start of the line, two are enough.
			const [second, first, next, later] = [-2, -1, 1, 2].map((step) => spacing(index + step));
			const inRow = Math.max(Math.min(second, first), Math.min(first, next), Math.min(next, index ? later : next));
			return (
				exceeds(inRow) &&
				exceeds(normalMs(paces.slice(Math.max(0, index - NEIGHBOURS), index))) &&
				exceeds(normalMs(paces.slice(index + 1, index + 1 + NEIGHBOURS)))
			);
		};
	}

	/** The points, split at outages. Where no outage lies between, points that are `added` extend them to both ends. */
	runs(from, until) {
		const { points } = this;
		const endsRun = this.#outages(until);
		const added = (ms, value) => ({ ...single(ms, value), added: true });
		const runs = [[]];
		const skipped = points.findLastIndex(({ ms }) => ms < from);
		for (const [index, point] of points.entries()) {
			if (index < skipped) continue;
			runs.at(-1).push(point);
			const next = points[index + 1];
			if (endsRun(index)) runs.push([]);
			else if (this.stepped && this.#heldUntil(point) < (next?.start ?? until)) {
				runs.at(-1).push(added(this.#heldUntil(point), point.last));
				runs.push([]);
			} else if (!next) runs.at(-1).push(added(until, point.last));
		}
		const [first, second] = runs[0];
		// A slope from a point before the range would be drawn too steep.
		if (second && first.ms < from && !this.holds) runs[0][0] = added(from, levelOf(second));
		return runs.filter((run) => run.at(-1)?.ms >= from);
	}

	/** How far back readings are needed to tell whether a gap among the first points is an outage or a slow pace. */
	lookBackMs(until) {
		const { points } = this;
		const endsRun = this.#outages(until);
		const pauseMs = (index) => (points[index + 1]?.ms ?? until) - points[index].ms;
		const isUnsure = (point, index) =>
			this.stepped
				? this.#isSuspect(point, (points[index + 1]?.start ?? until) - point.ms) && !endsRun(index)
				: point.ms < this.info?.epoch_us / 1000 && endsRun(index);
		const index = points.slice(0, 3).findIndex(isUnsure);
		return index < 0 ? 0 : NEIGHBOURS * pauseMs(index);
	}

	/** Put points in front whose last one has the value that the line begins with. */
	prepend(earlier) {
		if (earlier.at(-1)?.ms !== this.points[0].ms) return;
		this.points[0].count = earlier.at(-1).count;
		this.points.unshift(...earlier.slice(0, -1));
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

	/** Drop the points before `from`, except for the last ones, which tell the pace and the value at that time. */
	dropBefore(from) {
		while (this.points[NEIGHBOURS]?.ms < from) this.points.shift();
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
		if (typeof point.last === "number") known.mean += (point.last - known.mean) / known.count;
	}
}
