// The shapes in a chart. `x` and `y` turn times and values into percentages of its size.

import { h } from "../dom.js";
import { visible } from "../format.js";
import { levelOf, levelUntil, single, spansNorth } from "./line.js";

const INACTIVE = /^(false|off|closed|no|idle|clear|dry|ok|normal|locked)$/i;
const COLOURS = 6;
const EDGE_PIXELS = 4;

export const path = (name, d) => h("path", { class: name, d });
export const label = (name, x, y, content) => h("text", { class: name, x: `${x}%`, y: `${y}%` }, content);
export const box = (left, right, top, bottom) => `M${left},${top}H${right}V${bottom}H${left}Z`;

/** Lines differ in colour and in dashes, so that they can be told apart without seeing colours. */
export const lineStyle = (index) => `colour-${index % COLOURS} dash-${(index + Math.floor(index / COLOURS)) % 4}`;

export function stateStyle(state, states, lines) {
	if (lines.some((line) => line.info?.hazard && line.word(line.info.alarm_state) === state)) return "hazard";
	if (INACTIVE.test(state)) return "inactive";
	return `colour-${states.filter((each) => !INACTIVE.test(each)).indexOf(state) % COLOURS}`;
}

/** Split a run of compass directions where it passes north, so that neither its line nor its band crosses south. */
function splitAtNorth(run, stepped) {
	const parts = [[]];
	for (const [index, point] of run.entries()) {
		const before = run[index - 1];
		if (before && spansNorth(stepped ? before.last : levelOf(before), levelOf(point))) {
			if (stepped) parts.at(-1).push(single(Math.max(before.ms, point.start), before.last));
			parts.push([]);
		}
		parts.at(-1).push(spansNorth(point.min, point.max) ? { ...point, min: point.last, max: point.last } : point);
	}
	return parts;
}

/** The mean as a line, the range from minimum to maximum around it, and dots for lone values and the newest one. */
export function lineShapes(line, whole, x, y) {
	const runs = line.info?.direction ? whole.flatMap((run) => splitAtNorth(run, line.stepped)) : whole;
	const steps = (point, before, next) =>
		`${x(point.start)},${y(before?.last ?? levelOf(point))}V${y(levelOf(point))}H${x(levelUntil(point, next))}`;
	// The last value of an interval shows only if some time passes before the next one.
	const rests = (point, next) => !next || levelUntil(point, next) < next.start;
	const stairs = (run) =>
		run.map((point, index) => {
			const next = run[index + 1];
			const before = index > 0 && rests(run[index - 1], point) ? run[index - 1] : null;
			return steps(point, before, next) + (rests(point, next) ? `V${y(point.last)}` : "");
		});
	// A roll-up does not tell how the value moved within its interval, so it is drawn level.
	const corners = (point, value) =>
		(point.rolledUp ? [point.start, point.ms] : [point.ms]).map((ms) => `${x(ms)},${y(value)}`);
	const along = (run, pick) => run.flatMap((point) => corners(point, pick(point)));
	const band = (run) =>
		line.stepped
			? run.map(({ start, ms, min, max }) => (min < max ? box(x(start), x(ms), y(min), y(max)) : "")).join("")
			: `M${[...along(run, ({ max }) => max), ...along(run, ({ min }) => min).reverse()].join("L")}Z`;
	const dots = [...runs.filter((run) => run.length === 1).flat(), ...line.points.slice(-1)];
	return [
		path("band", runs.map(band).join("")),
		path("line", runs.map((run) => `M${(line.stepped ? stairs(run) : along(run, levelOf)).join("L")}`).join("")),
		path("dots", dots.map(({ ms, last }) => (x(ms) ? `M${x(ms)},${y(last)}h0.01` : "")).join("")),
	];
}

/** The periods in which a line has one state, as `{state, left, right}`. */
function periods(line, runs, x) {
	return runs.flatMap((run) => {
		const found = [];
		for (const { start, ms, min, max, last } of run) {
			// The order of the states within a point is unknown, except for the last.
			for (const [index, state] of [...new Set([last, min, max].map((each) => line.word(each)))].reverse().entries()) {
				const left = x(start + ((ms - start) * index) / 2);
				if (found.length) found.at(-1).right = left;
				if (found.at(-1)?.state !== state) found.push({ state, left });
				found.at(-1).right = x(ms);
			}
		}
		return found.filter(({ right }) => right > 0);
	});
}

/** A band of states for each line, and the names that fit into it. `width` is the chart's, in pixels. */
export function bandShapes(lines, runs, states, x, width) {
	const height = 100 / lines.length;
	const [shapes, names] = [[], []];
	for (const [index, line] of lines.entries()) {
		const [top, bottom] = [(index + (line.label ? 0.45 : 0.1)) * height, (index + 0.9) * height];
		if (line.label) names.push(label("name", 0, top, visible(line.name, width / 13)));
		// Short periods are drawn last, so that long ones do not cover them.
		for (const { state, left, right } of periods(line, runs.get(line), x).sort(
			(a, b) => a.left - a.right - b.left + b.right,
		)) {
			shapes.push(path(`state ${stateStyle(state, states, lines)}`, box(left, right, top, bottom)));
			if (((right - left) * width) / 100 > 9 * state.length + 12)
				names.push(
					label(
						`inside ${stateStyle(state, states, lines)}`,
						(left + right) / 2,
						(top + bottom) / 2,
						visible(state, 32),
					),
				);
		}
	}
	return [shapes, names];
}

/** Move `element` by as much as it lies outside the screen. */
export function keepOnScreen(element) {
	element.style.transform = "";
	const { left, right, top, bottom } = element.getBoundingClientRect();
	const shift = (start, end, size) => Math.max(EDGE_PIXELS - start, Math.min(0, size - EDGE_PIXELS - end));
	const { clientWidth, clientHeight } = document.documentElement;
	element.style.transform = `translate(${shift(left, right, clientWidth)}px, ${shift(top, bottom, clientHeight)}px)`;
}
