// The dialog in which an admin takes false readings out of a chart, declares its pace, or joins an earlier stream to it.

import { get, inStore, request } from "../api.js";
import { h } from "../dom.js";
import { overrideMs } from "../fields.js";
import { count, number } from "../format.js";
import { field, openDialog, openWhenReady, timeField } from "../forms.js";
import { region } from "../polling.js";
import { suggestions } from "../titles.js";
import { textChange } from "../views/describe-changes.js";
import { button, hint, row, stack, text, warning } from "../widgets.js";
import { sameField } from "./series.js";

const TITLE = "Mend the history";

const inputOf = (element) => element.querySelector("input");
const sideBySide = (...content) => h("div", { class: "stack filters" }, content);
const readingsIn = ({ points }) => points.reduce((sum, point) => sum + point.count, 0);

/** Open the dialog for the stream and the field of `chart`. */
export function openMendDialog(chart) {
	openWhenReady(TITLE, async () => {
		const stored = await get(inStore("overrides"), { stream: chart.series[0].query.stream });
		return () => edit(chart, stored);
	});
}

function edit(chart, { defaults, override }) {
	const [{ query, states }] = chart.series;
	const name =
		Object.keys({ ...override.fields, ...defaults.fields }).find((each) => sameField(each, query.field)) ?? query.field;
	const own = override.fields?.[name] ?? {};
	const read = (more) => get(inStore("series"), { field: name, states, points: 1, ...more });
	const mends = () => ({ valid: valid.value(), ignore: periods.value(), reports_every: pace.value() });
	const effect = outcome(async () => {
		const series = await read({ ...query, preview: JSON.stringify(mends()) });
		const { ignored = 0, sampled } = series;
		const all = count(ignored + readingsIn(series), "reading");
		return h(
			"b",
			{},
			`This takes out ${number(ignored)} of ${all} in ${sampled ? "a sample of " : ""}the whole history, counting those that have failed.`,
		);
	});
	const valid = validRange(own.valid ?? [], effect.update);
	const periods = periodList(own.ignore ?? [], chart, effect.update);
	const pace = declaredPace(own.reports_every ?? "", effect.update);
	const continued = override.continues ?? defaults.continues ?? "";
	const earlier = earlierStream(continued, query.stream, read);
	async function save() {
		const body = { continues: textChange(earlier.value(), continued, defaults.continues), fields: { [name]: mends() } };
		await request("PATCH", inStore("overrides"), { query: { stream: query.stream }, body });
		await chart.load();
	}
	const about = hint(
		"No event changes. A reading outside the valid range can still fire an alarm, but cannot end one. You can undo this until retention removes the readings.",
	);
	openDialog(
		TITLE,
		[about, !states && valid.element, periods.element, effect.element, pace.element, earlier.element],
		"Save",
		save,
	);
	effect.update();
}

/** An element that shows what `describe` returns or throws, after each `update`. */
function outcome(describe) {
	const element = region(describe);
	element.role = "status";
	element.replaceChildren("Counting the readings…");
	return { element, update: element.refresh };
}

function validRange(ends, oninput) {
	const fields = ["Lowest", "Highest"].map((end, index) =>
		field(`${end} valid value`, null, { type: "number", step: "any", placeholder: "any", value: ends[index], oninput }),
	);
	function value() {
		const [low, high] = fields.map(inputOf).map((input) => (input.value ? input.valueAsNumber : null));
		if ((low ?? -Infinity) > (high ?? Infinity)) throw new Error("The lowest value must not be above the highest.");
		return low === null && high === null ? null : [low, high];
	}
	return { element: sideBySide(fields), value };
}

/** The field for `reports_every`. It is checked only when it is left, because its beginning is no duration yet. */
function declaredPace(value, onchange) {
	const help = "A duration such as 30s, 5m or 1d. A pause of over 3.5 times that then counts as an outage.";
	const element = field("Reports every", null, { value, placeholder: "guessed from the readings", help, onchange });
	return { element, value: () => inputOf(element).value.trim() || null };
}

/** The ignored periods. A new one begins as the time that `chart` shows. */
function periodList(stored, chart, oninput) {
	const list = h("div", { class: "stack", oninput });
	const periods = new Set();
	const iso = (ms) => new Date(ms).toISOString();
	function add(ends) {
		const times = ["Ignore from", "Ignore until"].map((label, index) =>
			timeField(label, null, overrideMs(ends[index])),
		);
		function period() {
			if (!(times[0].ms() <= times[1].ms())) throw new Error("A period needs two times, the earlier one first.");
			// An unchanged time keeps its microseconds.
			return times.map(({ ms }, index) => (ms() === overrideMs(ends[index]) ? ends[index] : iso(ms())));
		}
		function remove() {
			periods.delete(period);
			element.remove();
			adder.focus();
			oninput();
		}
		const element = sideBySide(
			times.map((each) => each.element),
			button("Remove", remove),
		);
		periods.add(period);
		list.lastChild.before(element);
	}
	const adder = button("Ignore a period", () => {
		add([chart.from, chart.until].map(iso));
		oninput();
	});
	list.append(row(adder));
	stored.forEach(add);
	return { element: list, value: () => (periods.size ? [...periods].map((period) => period()) : null) };
}

/** The field for the stream that the stream `own` continues. */
function earlierStream(shown, own, read) {
	const found = outcome(async () => {
		const stream = input.value.trim();
		const { streams } = await get(inStore("latest"), { search: stream, with_values: true, limit: 20 });
		suggest(streams.filter(({ stream_id }) => stream_id !== own).map(({ stream_id, title }) => [stream_id, title]));
		if (!stream) return "";
		if (stream === own) return warning("Enter another stream than this one.");
		const series = await read({ stream });
		if (!series.points.length) return warning(text(stream), " has no readings of this field. Check the name.");
		return hint(
			text(stream),
			` has ${series.sampled ? "at least " : ""}${count(readingsIn(series), "reading")} of this field. The limits and periods above will also apply there.`,
		);
	});
	const help =
		"The stream of a renamed or replaced sensor. All charts of this stream show it before their first reading.";
	const element = field("Continues", null, {
		value: shown,
		placeholder: "no other stream",
		help,
		oninput: found.update,
	});
	const input = inputOf(element);
	const suggest = suggestions(input);
	found.update();
	return { element: stack(element, found.element), value: () => input.value };
}
