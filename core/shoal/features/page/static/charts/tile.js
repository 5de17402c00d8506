// The tile of one stream. On a phone, it is a row of a list that opens to show its charts.

import { hasGlobalRole } from "../api.js";
import { h, patch } from "../dom.js";
import { editStream } from "../editing.js";
import { eventMs, numberAt, valueAt } from "../fields.js";
import { count, qualified, visible } from "../format.js";
import { badge, firingBadge, link, text } from "../widgets.js";
import { isFiring } from "./alarms.js";
import { Chart } from "./chart.js";
import { hasUnknownFlags, isLeftOut, isRetained, readingMs } from "./readings.js";
import {
	ageMs,
	ago,
	fieldCharts,
	hasValue,
	incompleteWarning,
	isDanger,
	isIndexing,
	isSilent,
	latestValue,
	lateWarning,
	moreFields,
	NO_VALUE,
	reportsDanger,
	valueText,
} from "./sensors.js";

export const PHONE = matchMedia("(max-width: 37.5rem)");

const LISTED_VALUES = 4;
const PHONE_CHARTS = 4;
const LONG_WORD = 20;
const LONG_VALUE = 10;
const STATE_CHARACTERS = 32;
const OLD_MS = 3_600_000;

/** Text that wraps only between words and the levels of a topic. A long name also wraps after `_`, `-` and `.`. */
export function wholeWords(title) {
	const parts = visible(title, 200)
		.split(/(?<=[/\s])/)
		.flatMap((part) => (part.length > LONG_WORD ? part.split(/(?<=[-_.:])/) : part));
	const unbroken = (part) => [h("span", {}, part.trimEnd()), /\s$/.test(part) ? " " : h("wbr")];
	return h("bdi", { class: "words", title: visible(title, 200) }, parts.map(unbroken));
}

/** The warnings of a stream and its fields, such as "low battery". A failed field is named, unless it is the first. */
function warningsOf({ fields, incomplete }) {
	// If the first has failed, so have often all others, and their names would fill the tile.
	const named = fields[0]?.failed ? [] : fields.filter(({ failed }) => failed);
	const others = fields.filter((each) => !named.includes(each)).map(({ warning }) => warning);
	const which = named.length > 1 ? count(named.length, "field") : visible(named[0]?.label ?? "", LONG_WORD);
	const failure = named.length > 0 && `${which}: ${named[0].warning}`;
	return [failure, ...new Set(others), incomplete === "damaged" && "damaged"].filter(Boolean);
}

/** The value that an event has for a field of /v1/latest, or null. */
function valueIn({ event_type, data }, { type, field, kind }) {
	if (event_type !== type) return null;
	if (kind === "number") return numberAt(data, field);
	const value = valueAt(data, field);
	if (kind === "boolean") return typeof value === "boolean" ? value : null;
	return typeof value === "string" && value && value.length <= STATE_CHARACTERS ? value : null;
}

function newPlot(definition, rangeMs) {
	const [heading, chart] = [h("div", { class: "others" }), new Chart({ ...definition, compact: true }, rangeMs)];
	return { heading, chart, element: h("div", {}, heading, chart.element) };
}

export class Tile {
	#head = h("div", { class: "head" });
	#plots = h("div", { class: "plots" });
	#values = h("div", { class: "others" });
	#summary = h("summary");
	#folded = h("div", { class: "others" });
	#fold = h("details", {}, this.#summary, this.#folded);
	#notes = h("div", { class: "stack" });
	#actions = h("div", { class: "actions" });
	#charts = new Map();
	#context;
	#isOpen = false;
	stream;
	/** The group's name, if the tile has to say it because the group has no heading. */
	group = null;
	/** The heading above the tile, if it has one on every screen. */
	heading = null;
	/** Whether the sensor's input or bridge is not connected. */
	isCutOff = false;

	/** `context` has the view's `rangeMs` and `screen`, and its callbacks for `changed` charts and `edited` streams. */
	constructor(context) {
		this.#context = context;
		const foot = h("div", { class: "foot" }, this.#fold, this.#actions);
		const body = h("div", { class: "body" }, this.#plots, this.#values, this.#notes, foot);
		this.element = h("section", { class: "tile" }, this.#head, body);
		this.#head.onclick = () => PHONE.matches && this.#toggle();
		context.screen.watch(this.element, (shown) => (shown ? this.draw() : this.#missEvents()));
	}

	/** The charts that can be seen. */
	get charts() {
		return this.#showsCharts ? [...this.#charts.values()].map(({ chart }) => chart) : [];
	}

	get #showsCharts() {
		return this.#context.screen.shows(this.element) && (this.#isOpen || !PHONE.matches);
	}

	#missEvents() {
		const charts = [...this.#charts.values()].map(({ chart }) => chart);
		for (const chart of charts) chart.add({ events: [], gap: true });
		if (charts.every((chart) => chart.wasLoaded)) return;
		// Out of sight, they would say that they are loading although they are not.
		this.#plot([]);
		this.draw();
	}

	#toggle() {
		this.#isOpen = !this.#isOpen;
		this.#missEvents();
		this.draw();
		this.#context.changed();
	}

	/** Take the values of a live event, unless newer ones are known. The node alone begins and ends a failure. */
	add(event) {
		const epoch_us = readingMs(event) * 1000;
		for (const info of this.stream.fields) {
			const value = valueIn(event, info);
			if (value === null || hasUnknownFlags(event, info.field)) continue;
			if (info.failed || isLeftOut(info, value, eventMs(event)) || epoch_us <= info.epoch_us - 1000) continue;
			const silent_at_us = info.silent_after_us && epoch_us + info.silent_after_us;
			Object.assign(info, { value, epoch_us, silent_at_us, retained: isRetained(event) });
		}
		this.stream.epoch_us = Math.max(this.stream.epoch_us, epoch_us);
	}

	draw() {
		const { stream } = this;
		const [first, ...rest] = fieldCharts(stream);
		const infoOf = ({ lines }) => lines[0].info;
		const measured = rest.filter((each) => !infoOf(each).diagnostic);
		// A plug leads with its power, but what it consumed needs bars of its own.
		const counter = first && !infoOf(first).counter && measured.find((each) => infoOf(each).counter);
		const further = PHONE.matches ? measured.filter((each) => !infoOf(each).counter).slice(0, PHONE_CHARTS - 1) : [];
		const charted = [first, counter, ...further].filter(Boolean);
		// Charts are made when the tile is first seen. Until then, their values are listed like the others.
		if (this.#showsCharts || this.#charts.size) this.#plot(charted);
		const unplotted = this.#charts.size ? [] : charted.slice(1);
		const others = measured.filter((each) => !charted.includes(each));
		const listed = [...unplotted, ...others.slice(0, charted.length > 1 ? LISTED_VALUES / 2 : LISTED_VALUES)];
		const folded = rest.filter((each) => !listed.includes(each) && !charted.includes(each));

		this.element.classList.toggle("open", this.#isOpen);
		this.element.classList.toggle("fires", isFiring(stream));
		this.element.classList.toggle("endangered", reportsDanger(stream));
		patch(this.#head, this.#headline(first));
		patch(
			this.#values,
			listed.map((each) => latestValue(each, stream)),
		);
		const more = moreFields(stream) && h("small", {}, link("stream", { id: stream.stream_id }, moreFields(stream)));
		patch(
			this.#folded,
			folded.map((each) => latestValue(each, stream)),
			more,
		);
		patch(this.#summary, folded.some((each) => measured.includes(each)) ? "More values" : "Diagnostics");
		this.#fold.hidden = !folded.length;
		// Indexing concerns most streams at once, so the view mentions it and not each tile.
		const incomplete = !isIndexing(stream) && incompleteWarning(stream);
		patch(this.#notes, lateWarning(stream), incomplete);
		const edit = {
			type: "button",
			"aria-label": `Edit ${visible(qualified(stream), 200)}`,
			onclick: () => editStream(stream.stream_id, this.#context.edited),
		};
		patch(
			this.#actions,
			PHONE.matches && link("stream", { id: stream.stream_id }, "Events"),
			hasGlobalRole("admin") && h("button", edit, "Edit"),
		);
	}

	#headline(first) {
		const { stream } = this;
		// Below the heading "Garage", "Garage Door" reads "Door". Screen readers still get the whole title.
		const prefix = `${this.heading} `;
		const own = this.heading === stream.device && stream.title.startsWith(prefix) && stream.title.slice(prefix.length);
		const isShortened = own && /^\p{Lu}/u.test(own);
		const title = wholeWords(qualified(stream, isShortened ? own : stream.title));
		if (isShortened) title.prepend(h("span", { class: "implied" }, visible(prefix, 200)));
		const control = PHONE.matches
			? h("button", { type: "button", "aria-expanded": String(this.#isOpen) }, title)
			: link("stream", { id: stream.stream_id }, title);
		const info = stream.fields[0];
		if (!info) return h("h3", {}, control);
		const silent = !info.failed && isSilent(stream);
		const repeatsTitle = stream.title.toLowerCase().endsWith(first.title.toLowerCase());
		const warnings = [...warningsOf(stream), this.isCutOff ? "not connected" : silent && "silent"].filter(Boolean);
		// The other values may be folded away, as they are on a phone.
		const dangers = stream.fields.filter((each) => each !== info && isDanger(each));
		// A second line would make the whole row taller, so a warning takes the place of a recent time.
		const hasRoom = !PHONE.matches && !warnings.length && !isFiring(stream);
		const isDoubtful = silent || info.failed || info.retained;
		const about = [
			PHONE.matches && this.group && text(this.group, 40),
			!repeatsTitle && text(first.title, 40),
			hasValue(info) && (hasRoom || isDoubtful || ageMs(info) > OLD_MS) && ago(info),
		].filter(Boolean);
		const value = hasValue(info) ? valueText(info) : NO_VALUE;
		const unit = hasValue(info) && first.unit && [" ", h("span", {}, text(first.unit, 20))];
		const length = value.length + first.unit.length / 2;
		// A detector that has fallen silent may have been destroyed by what it reported.
		const tone = isDanger(info) ? "danger" : (isDoubtful || this.isCutOff) && "old";
		const style = [tone, length > LONG_VALUE && "long"].filter(Boolean).join(" ");
		return [
			h("h3", {}, control),
			h("strong", { class: style }, text(value, 40), unit),
			h(
				"small",
				{},
				isFiring(stream) && [firingBadge(), " "],
				warnings.map((each) => [badge(false, text(each, 40)), " "]),
				about.map((each, index) => [index > 0 && " · ", each]),
				dangers.map((each) => h("b", { class: "danger" }, text(each.label, 40), ": ", text(valueText(each), 40))),
			),
		];
	}

	/** Show a chart for each definition. Charts are reused, so that they keep their focus and are not loaded again. */
	#plot(definitions) {
		const before = this.#charts;
		const entry = (definition, index) => {
			const { title, unit, lines } = definition;
			const { kind, counter, words } = lines[0].info;
			const key = JSON.stringify([title, unit, lines[0].query, kind, counter, words]);
			const plot = before.get(key) ?? newPlot(definition, this.#context.rangeMs);
			patch(plot.heading, index > 0 && latestValue(definition, this.stream));
			return [key, plot];
		};
		this.#charts = new Map(definitions.map(entry));
		arrange(
			this.#plots,
			[...this.#charts.values()].map(({ element }) => element),
		);
	}
}

/** Make `children` the content of `parent`. Those that are in place are not moved, which would lose their focus. */
export function arrange(parent, children) {
	const wanted = new Set(children);
	for (const child of [...parent.children]) if (!wanted.has(child)) child.remove();
	let next = parent.firstElementChild;
	for (const child of children) {
		if (child === next) next = next.nextElementSibling;
		else parent.insertBefore(child, next);
	}
}
