// The dashboard: charts that the store keeps for every browser. Earlier releases kept "pins" in each browser.

import { hasGlobalRole, inStore, read, request, session } from "../api.js";
import { h } from "../dom.js";
import { keysOf } from "../fields.js";
import { count } from "../format.js";
import { confirmButton, field, labelled, openDialog, select } from "../forms.js";
import { pause, repeat, task } from "../polling.js";
import { address, button, cards, hint, notice, row, stack } from "../widgets.js";
import { Chart } from "./chart.js";

const POLL_MS = 5000;
const ATTEMPTS = 5;
const TITLE_CHARACTERS = 80;

const keyOf = ({ query }) => JSON.stringify([query.stream, query.stream_pattern, query.type, query.field]);
const shortened = (title) => [...title].slice(0, TITLE_CHARACTERS).join("");

/** Apply `edit` to the newest charts. Retry after a conflict, so that both changes are kept. */
async function change(edit) {
	const path = inStore("dashboard");
	for (let attempt = 1; ; attempt++) {
		const { charts, revision } = await request("GET", path);
		try {
			return await request("PUT", path, { body: { charts: edit(charts), revision } });
		} catch (error) {
			if (error.fields?.code !== "already-exists" || attempt === ATTEMPTS) throw error;
		}
	}
}

const titleAndUnit = ({ title, unit }) => [
	field("Title", "title", { required: true, maxlength: TITLE_CHARACTERS, value: shortened(title) }),
	field("Unit", "unit", { maxlength: 16, value: unit }),
];

/** A button that adds a chart to the dashboard, or false if the token may not do that. */
export function addToDashboard({ title, unit, query: { stream, stream_pattern, type, field } }) {
	const query = { stream, stream_pattern, type: type || undefined, field };
	async function add(values) {
		const added = { ...values, query };
		await change((charts) => {
			const index = charts.findIndex((each) => keyOf(each) === keyOf(added));
			return index < 0 ? [...charts, added] : charts.with(index, added);
		});
		location.assign(address("now"));
	}
	const content = () => [hint("The chart appears in Now, in every browser."), titleAndUnit({ title, unit })];
	return (
		hasGlobalRole("admin") && button("Add to dashboard", () => openDialog("Add to dashboard", content(), "Add", add))
	);
}

function openEditDialog(chart, index, total, refresh) {
	const indexIn = (charts) => charts.findIndex((each) => keyOf(each) === keyOf(chart));
	const save = ({ title, unit, position }) =>
		change((charts) => {
			const from = indexIn(charts);
			if (from < 0) throw new Error("Somebody has removed this chart meanwhile. Add it again from its stream.");
			// Write only the edited fields, because somebody else may have changed the others.
			const [edited] = charts.splice(from, 1);
			if (title !== chart.title) edited.title = title;
			if (unit !== chart.unit) edited.unit = unit;
			return charts.toSpliced(Number(position) === index ? from : position, 0, edited);
		});
	const remove = () => change((charts) => charts.filter((each) => keyOf(each) !== keyOf(chart))).then(refresh);
	function confirmRemoval({ target }) {
		target.closest("dialog").remove();
		openDialog("Remove chart?", h("p", {}, "It disappears from every browser. Its events are kept."), "Remove", remove);
	}
	const positions = Array.from({ length: total }, (_, each) => [each, `${each + 1} of ${total}`]);
	const position = labelled("Position", select({ name: "position" }, positions, index));
	const content = [titleAndUnit(chart), position, button("Remove chart", confirmRemoval)];
	openDialog("Edit chart", content, "Save", (values) => save(values).finally(refresh));
}

const pinsKey = () => `pins/${session.store}`;

/** This browser's pins, as charts. A pin for all streams gets one line for each. */
function pins() {
	return JSON.parse(localStorage.getItem(pinsKey()) ?? "[]").map(({ query: { stream, type, field }, unit }) => ({
		title: shortened(`${stream || type}: ${keysOf(field).join(" ")}`),
		unit,
		query: { ...(stream ? { stream } : { stream_pattern: "*" }), type, field },
	}));
}

function offerPins(pinned, refresh) {
	function forget() {
		localStorage.removeItem(pinsKey());
		refresh();
	}
	const missing = (charts) => pinned.filter((pin) => !charts.some((each) => keyOf(each) === keyOf(pin)));
	const share = () => change((charts) => [...charts, ...missing(charts)]).then(forget);
	return notice(
		row(
			h("span", {}, `This browser has ${count(pinned.length, "pinned chart")} that other browsers do not show.`),
			hasGlobalRole("admin") &&
				confirmButton("Share pins", "They move to the dashboard, which every browser shows.", share),
			confirmButton("Discard pins", "This browser forgets them. No events are removed.", forget),
		),
	);
}

/**
 * Return the dashboard's `element`, `errors` and `charts`, and a promise `ready` of its first read. `section` makes
 * the element from its content. The dashboard polls for edits, and calls `changed` with the new charts after each.
 */
export function dashboard(rangeMs, section, changed, signal) {
	const content = stack();
	const view = { element: section(content), charts: [], errors: task(signal, update) };
	const { refresh } = view.errors;
	view.element.hidden = true;
	let [shared, shown] = [[], "[[],[]]"];

	function build(pinned) {
		const edit = (chart, index) =>
			index < shared.length &&
			hasGlobalRole("admin") &&
			button("Edit", () => openEditDialog(chart, index, shared.length, refresh));
		view.charts = [...shared, ...pinned].map(
			(chart, index) => new Chart({ ...chart, lines: [{ query: chart.query }], control: edit(chart, index) }, rangeMs),
		);
		const grid = cards(view.charts.map((chart) => chart.element));
		content.replaceChildren(pinned.length ? offerPins(pinned, refresh) : "", grid);
		changed(view.charts);
	}

	async function update() {
		shared = (await read(inStore("dashboard"))).charts;
		const pinned = pins();
		const state = JSON.stringify([shared, pinned]);
		if (state !== shown) build(pinned);
		shown = state;
		view.element.hidden = !view.charts.length;
	}
	view.ready = refresh();
	pause(POLL_MS).then(() => repeat(signal, POLL_MS, refresh));
	return view;
}
