// A live chart of lines, of a counter's bars or of bands of states. Mouse, touch and the arrow keys move its cursor.

import { session } from "../api.js";
import { h, patch } from "../dom.js";
import { eventMs } from "../fields.js";
import { count, dateTime, duration, visible } from "../format.js";
import { onEvents } from "../live.js";
import { repeat } from "../polling.js";
import { coalesced, recovering } from "../recovery.js";
import { nodeNowMs, status } from "../status.js";
import { address, badge, hint, problem, row, stack, text } from "../widgets.js";
import { alarmsOf } from "./alarms.js";
import { barExtent, barShapes, barsOf, coveredTime, runsBothWays, totalOf, wholePeriods } from "./bars.js";
import { levelOf, spansNorth } from "./line.js";
import { bandShapes, box, keepOnScreen, label, lineShapes, lineStyle, path, stateStyle } from "./plot.js";
import { DAY_MS, RANGES } from "./ranges.js";
import { clamp, formatValue, percent, timeTicks, valueTicks } from "./scales.js";
import { AGE_UNKNOWN, FAILED, isDanger, NO_VALUE } from "./sensors.js";
import { Series } from "./series.js";

const CLOCK_SLACK_MS = 60_000;
const RELOAD_MS = 300_000; // removals and corrected times do not arrive as live events
const DRAG_PIXELS = 8;
const SNAP_PIXELS = 5;
const FEW_LINES = 3;
const MANY_LINES = 12;

const iso = (ms) => new Date(ms).toISOString();
const key = (style) => h("svg", { class: `key ${style}`, "aria-hidden": "true" }, path("", "M0,6H24"));

const resetNote = () =>
	h(
		"span",
		{ class: "assumed" },
		h("svg", { class: "key", "aria-hidden": "true" }, path("dots reset", "M6,6h0.01")),
		"Reset assumed.",
	);

const alarmNames = (firings) =>
	[...new Set(firings.map(({ name }) => name))].map((name) =>
		h("span", {}, key("firing"), "Alarm ", text(name), " fired."),
	);

export class Chart {
	#values = h("div", { class: "row values" });
	#yAxis = h("div", { class: "axis", "aria-hidden": "true" });
	#shapes = h("svg", { viewBox: "0 0 100 100", preserveAspectRatio: "none", "aria-hidden": "true" });
	#cursor = this.#shapes.cloneNode();
	#labels = h("g");
	#tip = h("div", { class: "tip" });
	#caption = stack();
	#plot = h("svg", { role: "img", tabindex: 0 }, this.#shapes, this.#labels, this.#cursor);
	#cursorMs = null;
	#pressed = null;
	#reloadMs = 0;
	#width = 0;
	#view;
	error = null;

	/**
	 * `lines` are arguments for Series, and the scale includes `floor`. `range` is a length in ms or `{from, until}`.
	 * The large chart calls `zoom` with a dragged range, and `toggle` with a clicked label.
	 * `raw` draws a counter's readings instead of bars. A `compact` chart has no heading, values or axes.
	 */
	constructor({ title, lines, unit, floor = Infinity, control, small, zoom, toggle, hidden, raw, compact }, range) {
		Object.assign(this, { title, floor, small: small || compact, compact, zoom, toggle, range, givenUnit: unit });
		this.hidden = new Set(hidden);
		this.lengthMs = range.until - range.from || range;
		const long = this.lengthMs > RANGES.get("Hour");
		const [{ query, info, fields, ...other }] = lines;
		const plain = lines.length === 1 && !Object.keys(other).length;
		this.series = lines.map(
			(line) => new Series({ ...line, query: (long && line.coarse) || line.query, raw: raw || !plain }),
		);
		this.href = address("chart", {
			...(plain ? query : { lines: JSON.stringify(lines.map(({ info, fields, ...line }) => line)) }),
			title: info ? null : title, // a field's name does not say which stream it is from
			unit: unit === info?.unit ? null : unit,
			range: [...RANGES].find(([, ms]) => ms === range)?.[0],
		});
		const heading = !zoom && row(h(small ? "h3" : "h2", {}, h("a", { href: this.href }, text(title))), control);
		const plot = h("div", { class: "plot" }, !compact && this.#yAxis, this.#plot, this.#tip);
		const name = this.small ? `chart small${compact ? " compact" : ""}` : `card chart${zoom ? " large" : ""}`;
		const top = !compact && [heading, this.#values];
		this.element = h(this.small ? "div" : "section", { class: name }, top, plot, this.#caption);
		this.#listen();
		this.draw();
	}

	load = recovering(
		session.view.signal,
		() => this.#read(),
		(error) => {
			this.error = error;
			this.draw();
		},
	);

	async #read() {
		const now = nodeNowMs();
		const { from = now - this.range, until = now + Math.min(CLOCK_SLACK_MS, this.range / 10) } = this.range;
		const range = this.range === Infinity ? {} : { from: iso(from), until: iso(until) };
		try {
			for (const series of this.series) await series.load(range, this.zoom ? 500 : this.small ? 120 : 240);
		} finally {
			this.#reloadMs = Date.now() + (this.sampled ? nodeNowMs() - now : RELOAD_MS);
		}
	}

	/** The given unit, or the one that all lines have. */
	get unit() {
		const units = new Set(this.series.flatMap(({ lines }) => lines.map(({ info }) => info?.unit)));
		return visible(this.givenUnit || (units.size === 1 && [...units][0]) || "", 20);
	}

	/** The period of each bar, or null if the chart has no bars. */
	get period() {
		return this.series[0].period;
	}

	/** Where the time axis begins. Bars begin before the range, so that each covers a whole period. */
	get shownFrom() {
		return this.#view.from;
	}

	get sampled() {
		return this.series.some(({ response }) => response.sampled);
	}

	/** How many lost events could have had values. Lines may share a stream, so this is the count of the worst line. */
	get lost() {
		return Math.max(0, ...this.series.map(({ response }) => response.lost ?? 0));
	}

	get wasLoaded() {
		return this.#reloadMs > 0;
	}

	/** Whether the chart has to be loaded again. */
	get stale() {
		return Date.now() >= this.#reloadMs || this.series.some((series) => series.stale);
	}

	add({ events, gap }) {
		const { from = -Infinity, until = nodeNowMs() + CLOCK_SLACK_MS } = this.range.until ? this.#view : {};
		let changed = false;
		for (const series of this.series) {
			series.stale ||= gap;
			for (const event of events)
				if (eventMs(event) >= from && eventMs(event) <= until) changed = series.add(event) || changed;
		}
		if (changed) this.draw();
	}

	/** Work out what is shown: the times, and the runs of points or the bars of each line. */
	#arrange(all) {
		const lines = all.filter((line) => !this.hidden.has(line.label));
		// Timestamps come from the leader's clock, which may be ahead of this node's.
		const now = Math.max(nodeNowMs(), ...all.map(({ points }) => points.at(-1)?.ms ?? 0));
		const first = Math.min(now - 60_000, ...all.map(({ points }) => points[0]?.start ?? now));
		this.from = this.range.from ?? (this.range === Infinity ? first : now - this.range);
		this.until = this.range.until ?? now;
		const { period } = this;
		const [from, until] = period ? wholePeriods(period, this.from, this.until) : [this.from, this.until];
		const end = Math.min(now, until);
		for (const line of all) line.dropBefore(from);
		const runs = new Map(lines.map((line) => [line, period ? [] : line.runs(from, end)]));
		const bars = period && new Map(lines.map((line) => [line, this.sampled ? [] : barsOf(line, period, from)]));
		return { lines, from, until, end, runs, bars, x: (ms) => percent(ms, from, until) };
	}

	draw() {
		const all = this.series.flatMap((series) => series.lines);
		this.#view = this.#arrange(all);
		const { lines, from, until, end, runs, bars, x } = this.#view;
		const shown = (line) => runs.get(line).flat();
		const values = lines.flatMap((line) =>
			shown(line).flatMap(({ min, max, last }) => [min, max, last].map((each) => line.word(each))),
		);
		const states = typeof values[0] === "string" ? [...new Set(values)].sort() : null;
		const alarms = alarmsOf(this.series);
		const firings = alarms.firings.filter((each) => each.until >= from && each.from <= until);
		const style = (line) => (states ? "" : lineStyle(all.indexOf(line)));
		Object.assign(this.#view, { style, firings, rules: alarms.texts, unit: this.unit });

		let [shapes, labels, ticks, summary] = [[], [], [], this.#emptyText()];
		if (states) {
			[shapes, labels] = bandShapes(lines, runs, states, x, this.#width);
			summary = `States: ${visible(states.join(", "), 200)}`;
		} else if ([...(bars?.values() ?? [])].flat().length) [shapes, ticks, summary] = this.#bars();
		else if (values.length) [shapes, labels, ticks, summary] = this.#numbers(values, alarms.limits);
		const times = this.compact ? [] : this.#timeTicks();
		const isDated = this.period?.ms >= DAY_MS; // a date names a bar, and a time of day names its edge
		const named = times.map(([ms, name]) => [isDated ? (ms + this.period.start(ms, 1)) / 2 : ms, name]);
		patch(
			this.#shapes,
			path("grid", `M0,100H100${times.map(([ms]) => `M${x(ms)},0V100`).join("")}`),
			shapes,
			firings.map((each) => path("firing", box(x(each.from), x(Math.min(each.until, end)), 0, 100))),
		);
		const fits = ([ms]) => (Math.min(x(ms), 100 - x(ms)) * this.#width) / 100 > 14;
		patch(
			this.#labels,
			labels,
			named.filter(fits).map(([ms, name]) => label("time", x(ms), 100, name)),
		);
		patch(
			this.#yAxis,
			ticks.map((tick) => h("span", {}, tick)),
		);
		if (states) this.element.style.setProperty("--bands", lines.length);
		this.element.classList.toggle("loading", !this.wasLoaded);
		this.element.classList.toggle("bars", Boolean(bars));
		this.element.classList.toggle("states", Boolean(states));
		this.#plot.ariaLabel = `${visible(this.title, 80)}. ${summary}. The arrow keys read single values.`;
		patch(
			this.#values,
			all.map((line) => this.#latest(line)),
		);
		const legend = states?.slice(0, 12).map((each) => h("span", {}, key(stateStyle(each, states, lines)), text(each)));
		patch(this.#caption, this.#describe(shapes.length > 0, legend || `${summary}.`));
		this.#drawCursor();
	}

	#timeTicks() {
		const { from, until } = this.#view;
		const fewest = until - from > 120_000 ? 4 : 2; // a short range has wider labels, with seconds
		const most = this.period ? (1.02 * (until - from)) / this.period.ms : Infinity; // at most one for each bar
		return timeTicks(from, until, Math.min(most, Math.max(fewest, this.#width / 80)));
	}

	/** Set a scale that covers `min` to `max`. Returns its grid and the labels of its ticks. */
	#scale(min, max) {
		const { step, ticks } = valueTicks(min, max, this.zoom ? 7 : this.small ? 2 : 3);
		const y = (value) => percent(value, ticks.at(-1), ticks[0]);
		Object.assign(this.#view, { y, step: step / 10 });
		const axis = ticks.map((tick) => formatValue(tick, this.#view.unit === "B/s" ? "B/s" : "", step)).reverse();
		return [!this.compact && path("grid", ticks.map((tick) => `M0,${y(tick)}H100`).join("")), axis];
	}

	/** The shapes, ticks and summary of a chart of bars. */
	#bars() {
		const { lines, bars, x, style } = this.#view;
		const [lowest, highest] = barExtent([...bars.values()].flat(), lines.some(runsBothWays));
		const [grid, axis] = this.#scale(lowest, highest);
		const y = (value) => this.#view.y(lowest ? value : Math.max(0, value));
		const group = (line, index) => h("g", { class: style(line) }, barShapes(bars.get(line), index, lines.length, x, y));
		const isLate = [...bars.values()].flat().some(({ since, value }) => since && value);
		const legend = isLate ? ". A pale bar includes the gap before it" : "";
		const least = lowest ? `at least ${this.#format(lowest)} and ` : "";
		const summary = `Increase per ${this.period.name}, ${least}at most ${this.#format(highest)}${legend}`;
		return [[grid, lines.map(group)], axis, summary];
	}

	/** The shapes, labels, ticks and summary of a chart of numbers. */
	#numbers(values, limits) {
		const { lines, runs, x, style } = this.#view;
		const [min, max] = [Math.min, Math.max].map((pick) => values.reduce((a, b) => pick(a, b)));
		// A distant limit would flatten the line, so it is only named at the edge.
		const margin = Math.max(4 * (max - min), Math.abs(max));
		const near = limits.map(({ value }) => value).filter((value) => value >= min - margin && value <= max + margin);
		// A mean over time includes the value that held before its interval, which may not be shown.
		const levels = [...runs.values()]
			.flat(2)
			.map(levelOf)
			.filter((value) => value < min || value > max);
		const [grid, axis] = this.#scale(Math.min(this.floor, min, ...near, ...levels), Math.max(max, ...near, ...levels));
		const { y } = this.#view;
		const shapes = [
			grid,
			lines.map((line) => h("g", { class: style(line) }, lineShapes(line, runs.get(line), x, y))),
			near.map((value) => path("limit", `M0,${y(value)}H100`)),
		];
		const labels = (this.compact ? [] : limits).map(({ name, side, value }) =>
			label(
				`limit${y(value) < 15 ? " under" : ""}`,
				1,
				y(value),
				`${visible(name, 20)}: ${side} ${this.#format(value)}`,
			),
		);
		return [shapes, labels, axis, `Lowest ${this.#format(min)}, highest ${this.#format(max)}`];
	}

	#format(value, line) {
		const unit = this.#view.unit || visible(line?.info?.unit ?? "", 20);
		return visible(formatValue(line ? line.word(value) : value, unit, this.#view.step), 60);
	}

	#emptyText() {
		if (this.period && this.sampled) return "The node is still adding up the readings. The bars follow";
		if (this.series.some(({ ignored }) => ignored)) return "No values are left in this time";
		const series = this.series.find(({ response }) => response.numeric_fields);
		if (!series) return "No values in this time. Try a longer range";
		const others = series.response.numeric_fields.map((name) => visible(name, 40)).join(", ");
		const found = `There are events, but none has a number in the field ${visible(series.query.field, 80)}`;
		return others ? `${found}. The last one has numbers in ${others}` : found;
	}

	/** A line's entry in the legend. */
	#latest(line) {
		const { end, style, bars } = this.#view;
		const point = line.points.at(-1);
		const ageMs = this.range.until ? 0 : end - point?.ms;
		const own = bars?.get(line);
		const failed = !this.range.until && line.failed;
		const isHidden = failed && !isDanger({ ...line.info, value: point?.last });
		const value = bars ? (own?.length ? totalOf(own) : undefined) : isHidden ? undefined : point?.last;
		const silent = !this.range.until && end > line.silentAtMs;
		const isUndated = !this.range.until && !bars && line.retained;
		const age = isUndated ? AGE_UNKNOWN : (bars ? silent : ageMs > 15_000) && `${duration(ageMs / 1000)} ago`;
		const since = own?.length > 0 && this.#covered(line);
		// A detector may send its states as 0 and 1.
		const shown = line.info?.hazard && value !== undefined ? line.word(String(value)) : value;
		const content = [
			line.label && h("small", {}, style(line) && key(style(line)), text(line.name, 40), " "),
			h(
				"strong",
				{ class: isDanger({ ...line.info, value }) && "danger" },
				h("bdi", {}, value === undefined ? NO_VALUE : this.#format(shown, line)),
			),
			since && h("small", {}, ` ${since} `),
			value !== undefined && age ? h("small", {}, ` ${age} `) : failed && " ",
			failed ? badge(false, FAILED) : silent && badge(false, "silent"),
		];
		if (!this.toggle || !line.label) return h("span", {}, content);
		const pressed = String(!this.hidden.has(line.label));
		return h("button", { type: "button", "aria-pressed": pressed, onclick: () => this.toggle(line.label) }, content);
	}

	#covered(line) {
		return coveredTime(line, this.period, this.#view.from, this.range.until ? null : this.#view.end);
	}

	#describe(hasValues, summary) {
		if (this.error) return problem(this.error);
		if (!this.#reloadMs) return hint("Loading…");
		const bars = this.compact && this.#view.bars && hasValues && [...this.#view.bars.values()].flat();
		const ignored = this.series.reduce((sum, series) => sum + series.ignored, 0);
		const notes = [
			bars && h("span", {}, h("b", {}, this.#format(totalOf(bars))), ` ${this.#covered(this.#view.lines[0])}`),
			(!this.small || !hasValues) && h("span", {}, summary),
			[...(this.#view.bars?.values() ?? [])].flat().some(({ reset }) => reset) && resetNote(),
			ignored > 0 && h("span", {}, `${count(ignored, "reading")} ignored as faulty.`),
			alarmNames(this.#view.firings),
			this.#view.rules.map(({ name, value }) => h("span", {}, "Alarm ", text(name), " watches for ", text(value), ".")),
			this.lost > 0 && badge(false, `Values may be missing: ${count(this.lost, "event")} lost to damage`),
			[...new Set(this.series.flatMap(({ response }) => response.damaged ?? []))].map((stream) =>
				badge(false, `Left out because of damage: ${visible(stream, 80)}`),
			),
			this.#rollUpNote(),
			this.sampled && !this.period && " This is a sample, so short peaks may be missing. The exact values follow.",
			this.series.some(({ response }) => response.next) && " More streams match. Narrow the pattern to see them.",
		];
		return notes.some(Boolean) && hint(notes);
	}

	#rollUpNote() {
		const coarse = this.series.map(({ response }) => response).filter((each) => each.rolled_up_until);
		if (!coarse.length) return null;
		const until = new Date(Math.max(...coarse.map((each) => Date.parse(each.rolled_up_until))));
		const minutes = Math.max(...coarse.map((each) => each.roll_up_us)) / 60e6;
		const length = minutes % 60 ? count(minutes, "minute") : count(minutes / 60, "hour");
		return ` Before ${dateTime(until)}, the readings are rolled up into intervals of ${length}.`;
	}

	/** The heading of the tip, the cursor's shapes, and the value of each line that is drawn at the time `ms`. */
	#readLines(ms) {
		const { lines, runs, from, until, x, y, style } = this.#view;
		const dotMs = ((until - from) * SNAP_PIXELS) / (this.#width || Infinity);
		const read = lines.map((line) => [line, line.at(runs.get(line), ms, dotMs)]).filter(([, point]) => point);
		const dot = ([line, point]) =>
			path(`dots ${style(line)}`, `M${x(line.stepped ? ms : point.ms)},${y(levelOf(point))}h0.01`);
		const value = ([line, point]) => {
			const { min, max, readMs } = point;
			if (readMs && read.length <= FEW_LINES) return [line, point.last, ` (read ${dateTime(new Date(readMs))})`];
			if (line.info?.direction && spansNorth(min, max)) return [line, point.last, ` (last of ${point.count})`];
			const spread = min !== max && (!y || read.length <= MANY_LINES);
			return [
				line,
				levelOf(point),
				spread && ` (${this.#format(min, line)} ${y ? "to" : "and"} ${this.#format(max, line)})`,
			];
		};
		return [dateTime(new Date(ms)), [path("", `M${x(ms)},0V100`), y && read.map(dot)], read.map(value)];
	}

	/** Like #readLines, for the period that contains the time `ms`. */
	#readBars(ms) {
		const { bars, x, until } = this.#view;
		const [start, end] = [0, 1].map((step) => this.period.start(Math.min(ms, until - 1), step));
		const values = [...bars].flatMap(([line, own]) =>
			own
				.filter((bar) => bar.start === start)
				.map(({ value, since, reset }) => [
					line,
					value,
					[since && ` since the reading of ${dateTime(new Date(since))}`, reset && ", reset assumed"],
				]),
		);
		const title = `${this.period.title(start)}${start <= nodeNowMs() && nodeNowMs() < end ? ", so far" : ""}`;
		return [title, path("chosen", box(x(start), x(end), 0, 100)), values];
	}

	#drawCursor() {
		const { x, style, firings, bars } = this.#view;
		const ms = this.#cursorMs;
		const [title, shapes, values] = ms === null ? [] : bars ? this.#readBars(ms) : this.#readLines(ms);
		const { from, to } = this.#pressed ?? {};
		patch(this.#cursor, this.zoom && to && path("band", box(x(from), x(to), 0, 100)), shapes);
		if (ms === null) return patch(this.#tip);
		const entry = ([line, value, note]) =>
			h(
				"span",
				{},
				line.label && [style(line) && key(style(line)), text(line.name, 60), " "],
				h("b", {}, this.#format(value, line)),
				note,
			);
		const slack = (this.until - this.from) / 100;
		const fired = firings.filter((each) => each.from - slack <= ms && ms <= each.until + slack);
		patch(this.#tip, `${title}: `, values.length ? values.map(entry) : "no value", alarmNames(fired));
		const { length } = this.#view.lines;
		const isList = length > FEW_LINES && length <= MANY_LINES && this.#width > 700;
		this.#tip.className = `tip${isList ? ` list ${x(ms) > 50 ? "before" : "after"}` : ""}`;
		this.#tip.style.setProperty("--x", `${x(ms)}%`);
		keepOnScreen(this.#tip);
	}

	/** The times at which the cursor stops, in order. */
	#stops() {
		const { runs, bars, from } = this.#view;
		const times = bars
			? [...bars.values()].flat().map(({ start, end }) => (start + end) / 2)
			: [...runs.values()].flat(2).flatMap(({ ms, added }) => (added ? [] : Math.max(ms, from)));
		return [...new Set(times)].sort((a, b) => a - b);
	}

	#listen() {
		const plot = this.#plot;
		const choose = (ms = null, announced = false) => {
			this.#cursorMs = ms;
			this.#tip.ariaLive = announced ? "polite" : "off";
			this.#drawCursor();
		};
		const timeAt = ({ clientX }) => {
			const { left, width } = plot.getBoundingClientRect();
			const { from, until } = this.#view;
			return from + clamp((clientX - left) / width, 0, 1) * (until - from);
		};
		plot.onpointermove = (event) => {
			const ms = timeAt(event);
			if (Math.abs(event.clientX - this.#pressed?.clientX) > DRAG_PIXELS) this.#pressed.to = ms;
			const nearest = this.#stops().reduce(
				(best, each) => (Math.abs(each - ms) < Math.abs(best - ms) ? each : best),
				Infinity,
			);
			const snapMs = this.period ? 0 : ((this.until - this.from) * SNAP_PIXELS) / this.#width;
			choose(Math.abs(nearest - ms) < snapMs ? nearest : ms);
		};
		plot.onpointerdown = (event) => {
			if (event.button) return;
			this.#pressed = { clientX: event.clientX, from: timeAt(event) };
			plot.setPointerCapture(event.pointerId);
			plot.onpointermove(event);
		};
		plot.onpointerup = () => {
			const { from, to } = this.#pressed ?? {};
			this.#pressed = null;
			if (to) this.zoom?.(Math.min(from, to), Math.max(from, to));
			else if (from && !this.zoom) location.assign(this.href);
		};
		plot.onpointercancel = plot.onblur = () => {
			this.#pressed = null;
			choose();
		};
		// A finger hides the chart, so keep the values after a touch ends.
		plot.onpointerleave = ({ pointerType }) => pointerType === "mouse" && choose();
		plot.onkeydown = (event) => {
			const all = this.#stops();
			const ms = this.#cursorMs ?? all.at(-1);
			const [ArrowLeft, ArrowRight] = [all.findLast((each) => each < ms) ?? ms, all.find((each) => each > ms) ?? ms];
			const targets = { ArrowLeft, ArrowRight, Home: all[0], End: all.at(-1), Escape: null };
			if (!(event.key in targets) || event.altKey || event.metaKey) return;
			event.preventDefault();
			this.#pressed = null;
			choose(targets[event.key], true);
		};
		new ResizeObserver(([{ contentRect }]) => {
			this.#width = contentRect.width;
			if (this.#width) requestAnimationFrame(() => this.draw());
		}).observe(plot);
	}
}

/** Keep the charts that `charts` returns up to date. Returns a function that loads new ones at once. */
export function keepLive(charts, signal) {
	// Load two charts at a time, to spare the node and the browser's connections.
	const load = coalesced(() => {
		const queue = charts().filter((chart) => chart.stale);
		async function work() {
			while (queue.length && !signal.aborted) {
				const chart = queue.shift();
				if (charts().includes(chart)) await chart.load();
			}
		}
		return Promise.all([work(), work()]);
	});
	function add(update) {
		for (const chart of charts()) chart.add(update);
	}
	let seconds = 0;
	function draw(event) {
		for (const chart of charts()) if (event || chart.lengthMs < RANGES.get("Hour") || seconds % 10 === 0) chart.draw();
	}
	onEvents(signal, add);
	status.addEventListener("alarms", draw, { signal });
	status.addEventListener("clock", () => add({ events: [], gap: true }), { signal });
	queueMicrotask(() => repeat(signal, 2000, load));
	repeat(signal, 1000, () => ++seconds > 1 && draw());
	return load;
}
