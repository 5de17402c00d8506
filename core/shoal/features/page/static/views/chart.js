// One chart in full width. The URL holds its whole state.

import { hasGlobalRole } from "../api.js";
import { Chart, keepLive } from "../charts/chart.js";
import { csvButton } from "../charts/csv.js";
import { addToDashboard } from "../charts/dashboard.js";
import { openMendDialog } from "../charts/mend.js";
import { RANGES, rangeLinks } from "../charts/ranges.js";
import { field, form, timeField } from "../forms.js";
import { address, button, heading, hint, row, text } from "../widgets.js";
import { openAlarmDialog } from "./alarms.js";

const LAST_MS = Date.UTC(9999, 0);

function list(json) {
	try {
		return json && [...JSON.parse(json)];
	} catch (cause) {
		throw new Error("The address is damaged. Open the chart again from Now or from a stream.", { cause });
	}
}

export async function chartView(parameters, signal) {
	const { stream, stream_pattern, type, field: name, min_field, max_field, raw, unit } = parameters;
	const query = { stream, stream_pattern, type, field: name, min_field, max_field };
	const lines = list(parameters.lines) ?? [{ query }];
	if (!lines[0]?.query?.field) throw new Error("The address names no field. Open a chart from Now or from a stream.");
	const [from, until] = [parameters.from, parameters.until].map(Date.parse);
	if ((parameters.from || parameters.until) && !(from < until))
		throw new Error("The address needs two times in from and until, the earlier one first.");
	const range = from < until ? null : RANGES.has(parameters.range) ? parameters.range : "Day";
	const navigate = (changes) => location.assign(address("chart", { ...parameters, ...changes }));
	function zoom(start, end) {
		const first = Math.min(Math.max(0, start), LAST_MS);
		const times = [first, Math.min(Math.max(end, first + 1000), LAST_MS)].map((ms) => new Date(ms).toISOString());
		navigate({ range: null, from: times[0], until: times[1] });
	}
	function toggle(label) {
		if (!chart.hidden.delete(label)) chart.hidden.add(label);
		parameters.hide = chart.hidden.size ? JSON.stringify([...chart.hidden]) : null;
		history.replaceState(null, "", address("chart", parameters));
		ranges.replaceChildren(...links().children);
		chart.draw();
	}
	const hidden = list(parameters.hide);
	const chart = new Chart({ title: "", lines, unit, zoom, toggle, hidden, raw }, RANGES.get(range) ?? { from, until });
	const links = () => rangeLinks("chart", { ...parameters, range, from: null, until: null });
	const ranges = links();
	/** A button that moves both ends of the range by multiples of its length. */
	const move = (label, start, end) =>
		button(label, () => {
			const length = chart.until - chart.from;
			zoom(chart.from + start * length, chart.until + end * length);
		});
	await keepLive(() => [chart], signal)();
	const title = parameters.title || titleOf(chart.series[0], query);
	chart.title = title;
	chart.draw();
	return [
		heading(
			text(title),
			csvButton(() => [chart]),
			hasGlobalRole("admin") && alarmButton(lines[0].query),
			!parameters.lines && addToDashboard({ title, unit: chart.unit, query: chart.series[0].query }),
		),
		row(ranges),
		chart.element,
		row(
			move("Earlier", -0.5, -0.5),
			move("Later", 0.5, 0.5),
			move("Zoom out", -0.5, 0.5),
			!parameters.lines && chart.series[0].counter && counterSwitch(raw, navigate),
			stream && hasGlobalRole("admin") && button("Mend the history", () => openMendDialog(chart)),
			hint("Drag across the chart to zoom in."),
		),
		settings(chart, parameters.lines ? null : query, navigate),
	];
}

/** The stream's title and the field's label, as far as the node knows them. */
function titleOf({ titles, lines, query }, { stream, stream_pattern, type }) {
	const labels = new Set(lines.map(({ info }) => info?.label));
	const label = (labels.size === 1 && [...labels][0]) || query.field;
	const source = titles.get(stream) ?? stream ?? stream_pattern ?? type ?? "*";
	return source === label ? label : `${source}: ${label}`;
}

const counterSwitch = (raw, navigate) =>
	button(raw ? "Show consumption" : "Show readings", () => navigate({ raw: raw ? null : 1 }));

function alarmButton({ stream, stream_pattern, type, field }) {
	return button("Make an alarm", () => {
		openAlarmDialog(() => {}, null, { stream: stream ?? stream_pattern, types: type && [type], field });
	});
}

/** The form for the range, and for the streams and the field of `query` if there is one. */
function settings(chart, query, navigate) {
	const shown = { from: chart.from, until: chart.until };
	const times = [timeField("From", "from", shown.from), timeField("To", "until", shown.until)];
	const streams = query?.stream ?? query?.stream_pattern ?? "*";
	function show(typed) {
		const [from, until] = times.map(({ ms }) => new Date(ms()));
		if (!(from < until)) throw new Error("From must be earlier than To.");
		const changes = { field: typed.field };
		if (times[0].ms() !== shown.from || times[1].ms() !== shown.until)
			Object.assign(changes, { range: null, from: from.toISOString(), until: until.toISOString() });
		if (query && typed.field !== query.field)
			Object.assign(changes, { title: null, type: null, unit: null, min_field: null, max_field: null });
		if (query && typed.streams !== streams) {
			Object.assign(changes, { title: null, type: null, stream: null, stream_pattern: null });
			changes[/[*?]/.test(typed.streams) ? "stream_pattern" : "stream"] = typed.streams;
		}
		navigate(changes);
	}
	const source = query && [
		field("Stream or pattern", "streams", { required: true, placeholder: "room-*", value: streams }),
		field("Field", "field", { required: true, value: query.field }),
	];
	const element = form([source, times.map((each) => each.element)], "Show", show);
	element.className = "card filters";
	return element;
}
