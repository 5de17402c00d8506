// A counter's increase in each period of the viewer's calendar, and its bars.

import { box, path } from "./plot.js";
import { DAY_MS } from "./ranges.js";

const HOUR_MS = 3_600_000;
const RESET_BELOW = 0.9; // as on the node
const DATE = { day: "numeric", month: "short" };
const CLOCK = { hour: "2-digit", minute: "2-digit", hourCycle: "h23" };

function ofClock(every, name, ms, longestMs) {
	const options = { ...DATE, ...CLOCK };
	const format = new Intl.DateTimeFormat(undefined, options);
	const zoned = new Intl.DateTimeFormat(undefined, { ...options, timeZoneName: "short" });
	const start = (time, step = 0) => {
		const localMs = time - new Date(time).getTimezoneOffset() * 60_000;
		return time - (((localMs % ms) + ms) % ms) + step * ms;
	};
	function title(time) {
		// Where daylight saving time begins or ends, times of day are skipped or occur twice.
		const [before, after] = [time - HOUR_MS, time + HOUR_MS].map((each) => new Date(each).getTimezoneOffset());
		return before === after ? format.formatRange(time, time + ms) : [time, time + ms].map(zoned.format).join(" – ");
	}
	return { every, name, ms, longestMs, start, title };
}

function ofCalendar(every, name, days, longestDays, options, dateOf) {
	const format = new Intl.DateTimeFormat(undefined, options);
	const start = (time, step = 0) => new Date(...dateOf(new Date(time), step)).getTime();
	return { every, name, ms: days * DAY_MS, longestMs: longestDays * DAY_MS, start, title: format.format };
}

/** `start(time, step)` is the start of the period that contains `time`, or of a later one. */
const PERIODS = [
	ofClock("1m", "minute", 60_000, HOUR_MS / 3),
	ofClock("5m", "5 minutes", 300_000, 3 * HOUR_MS),
	ofClock("1h", "hour", HOUR_MS, 3 * DAY_MS),
	ofCalendar("1d", "day", 1, 100, { weekday: "short", ...DATE, year: "numeric" }, (date, step) => [
		date.getFullYear(),
		date.getMonth(),
		date.getDate() + step,
	]),
	ofCalendar("1mo", "month", 30, 4400, { month: "long", year: "numeric" }, (date, step) => [
		date.getFullYear(),
		date.getMonth() + step,
	]),
	ofCalendar("12mo", "year", 365, Infinity, { year: "numeric" }, (date, step) => [date.getFullYear() + step, 0]),
];

/** The period of the bars in a range of `lengthMs`. It is no shorter than `leastMs`. */
export const periodFor = (lengthMs, leastMs = 0) =>
	PERIODS.find(({ ms, longestMs }) => lengthMs <= longestMs && ms >= leastMs) ?? PERIODS.at(-1);

/** The start and the end of the whole periods that cover a range. */
export const wholePeriods = (period, from, until) => [period.start(from), period.start(until - 1, 1)];

/** Whether a counter may run backwards, also below zero, as the meter of a house that feeds in does. */
export const runsBothWays = ({ info }) => info?.resets === false;

/** Add a live reading to the bars of `line`. Return false if only the node can tell what it adds, as after a jump. */
export function addReading(line, point, period) {
	const before = line.points.at(-1);
	const sign = runsBothWays(line) && point.last < 0 ? -1 : 1;
	const [reading, former] = [sign * point.last, sign * before?.last];
	const continues = reading >= RESET_BELOW * former && former >= RESET_BELOW * reading;
	if (!continues || point.ms < before.ms || point.ms === period.start(point.ms)) return false;
	const [start, increase] = [period.start(point.ms), point.last - before.last];
	if (before.start === start && "increase" in before) {
		before.increase += increase;
		line.merge(point, Infinity);
	} else line.points.push({ ...point, start, increase, reset: false });
	return true;
}

const rounded = (sum) => Number(sum.toFixed(9)); // differences of doubles leave a remainder

/** The bars of a line from the time `from`. `since` is the time of the reading before, if whole periods lie between. */
export const barsOf = ({ points }, period, from) =>
	points.flatMap(({ start, increase, reset, last }, index) => {
		if (increase === undefined || start < from) return [];
		const beforeMs = points[index - 1]?.ms;
		const since = beforeMs < period.start(start, -1) && beforeMs;
		return { start, end: period.start(start, 1), value: rounded(increase), reading: last, since, reset };
	});

export function totalOf(bars) {
	const total = bars.reduce((sum, { value }) => sum + value, 0);
	// A tile's caption has no room for decimals that say so little.
	return Math.abs(total) >= 10_000 ? Math.round(total) : rounded(total);
}

/** Words for the time in which the total of `line` was measured. The bars begin at `from`. `now` is null in the past. */
export function coveredTime({ points, countedFromMs, silentAtMs }, period, from, now) {
	// Bars may have left the chart since it was loaded.
	const left = points.findLast((point) => "increase" in point && point.start < from);
	const [firstMs, lastMs] = [left?.ms ?? (countedFromMs || points[0].ms), points.at(-1).ms];
	const inDays = period.ms >= DAY_MS && lastMs - firstMs > 2 * DAY_MS;
	const year = new Date(firstMs).getFullYear() === new Date().getFullYear() ? undefined : "numeric";
	const name = (ms) => new Date(ms).toLocaleString(undefined, { ...DATE, year, ...(!inDays && CLOCK) });
	// A reading just before midnight does not make the total cover that day.
	const first = name(inDays && firstMs < from && from - firstMs <= HOUR_MS ? from : firstMs);
	const goesOn = now && now < Math.min(silentAtMs, lastMs + DAY_MS);
	return goesOn ? `since ${first}` : `from ${first} to ${name(lastMs)}`;
}

/** The lowest and the highest value of the axis. A small dip is noise, and is drawn as zero, unless `bothWays`. */
export function barExtent(bars, bothWays) {
	const highest = bars.reduce((most, { value }) => Math.max(most, value), 0);
	const isNoise = ({ value, reading }) => !bothWays && -value <= (highest / 10 || Math.abs(reading) / 1000);
	const lowest = bars.reduce((least, bar) => (isNoise(bar) ? least : Math.min(least, bar.value)), 0);
	return [lowest, highest];
}

/**
 * The bars of the line `index` of `count`, which stand side by side. A period with readings has at least a stroke.
 * A dot marks a reset, because such a bar often has no height that could be coloured.
 */
export function barShapes(bars, index, count, x, y) {
	return bars.map(({ start, end, value, since, reset }) => {
		const edge = (place) => x(start + (end - start) * (0.12 + (0.76 * place) / count));
		return [
			path(since ? "bar late" : "bar", box(edge(index), edge(index + 1), y(value), y(0))),
			reset && path("dots reset", `M${edge(index + 0.5)},${y(value)}h0.01`),
		];
	});
}
