// The points of one stream, and where they are joined.

const GAP_INTERVALS = 3.5;
const MIN_GAP_MS = 5000;
const NEIGHBOURS = 12;

/** A point summarises the values from `start` to `ms`. */
export const single = (ms, value) => ({ start: ms, ms, min: value, max: value, mean: value, last: value, count: 1 });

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
		this.maxGapMs = this.stepped ? Infinity : Math.max(MIN_GAP_MS, GAP_INTERVALS * usualMs);
	}

	/** The word for a state. Other values are returned as they are. */
	word(value) {
		const words = this.info?.words;
		return typeof value === "string" && words && Object.hasOwn(words, value) ? words[value] : value;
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
		return (index) => {
			const exceeds = (ms) => silence(index) > Math.max(MIN_GAP_MS, GAP_INTERVALS * ms);
			const isLast = index === paces.length;
			const isNewest = isLast && points[index].ms >= this.info?.epoch_us / 1000;
			if (this.stepped || isNewest || paces.length < (isLast ? 1 : 2)) return silence(index) > this.maxGapMs;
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
			if (endsRun(index)) runs.push([]);
			else if (index === points.length - 1) runs.at(-1).push(added(until, point.last));
		}
		const [first, second] = runs[0];
		// A slope from a point before the range would be drawn too steep.
		if (second && first.ms < from && !this.holds) runs[0][0] = added(from, second.mean);
		return runs.filter((run) => run.at(-1)?.ms >= from);
	}

	/** How far back readings are needed to tell whether a gap among the first points is an outage or a slow pace. */
	lookBackMs(until) {
		const { points } = this;
		const endsRun = this.#outages(until);
		const index = points.slice(0, 3).findIndex(({ ms }, each) => ms < this.info?.epoch_us / 1000 && endsRun(each));
		return index < 0 ? 0 : NEIGHBOURS * ((points[index + 1]?.ms ?? until) - points[index].ms);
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
		if (this.holds) return ms > before.ms ? single(ms, before.last) : before;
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
		if (point.min < known.min) known.min = point.min;
		if (point.max > known.max) known.max = point.max;
		if (point.ms >= known.ms) Object.assign(known, { ms: point.ms, last: point.last });
		known.count += 1;
		if (typeof point.last === "number") known.mean += (point.last - known.mean) / known.count;
	}
}
