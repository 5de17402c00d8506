// The sensors that need attention, whether or not an alarm watches them: hazards, failed sensors and low batteries.

import { inStore, request } from "./api.js";
import { isAgentStream } from "./charts/board.js";
import { FAILED, isDanger, valueText } from "./charts/sensors.js";
import { sameField } from "./charts/series.js";
import { h, patch } from "./dom.js";
import { count, number, qualified, visible } from "./format.js";
import { repeat, sparingly } from "./polling.js";
import { status, warningsFrom } from "./status.js";
import { showInTab } from "./tab.js";
import { hint, link, stack, text } from "./widgets.js";

const POLL_MS = 2000;
const NAMED_SENSORS = 3;
const NAME_CHARACTERS = 40;

const LOW_BATTERY = "low battery"; // as the node's warning

let known = { streams: [], omitted: 0, complete: true };

/** The streams that have fields which pass `test`, with only those fields. */
const having = (test) =>
	known.streams
		.map((stream) => ({ ...stream, fields: stream.fields.filter((field) => test(field, stream)) }))
		.filter(({ fields }) => fields.length > 0);

const warnedOf = (words) => having(({ warning }) => warning === words);

/** A battery may have a stream of its own, or several, but it is the device that needs a new one. */
const lowBatteries = () => [
	...new Map(
		warnedOf(LOW_BATTERY).map((each) => [
			JSON.stringify(each.device ? [each.device, each.group, each.qualifier] : each.stream_id),
			{ ...each, title: each.device ?? each.title },
		]),
	).values(),
];

const states = ({ fields }) => fields.map((each) => `${each.label} ${valueText(each)}`).join(", ");
const labels = ({ fields }) =>
	fields.length > 2 ? count(fields.length, "field") : fields.map(({ label }) => label).join(", ");

function level({ fields }) {
	const percent = fields.find((each) => "battery_percent" in each)?.battery_percent;
	return percent !== undefined && `${number(percent)} %`;
}

/** One notice for all `streams`. It names the first few, so that every kind fits a phone's first screen. */
function listing(style, title, streams, detail) {
	if (!streams.length) return null;
	const named = (stream, index) => [
		index > 0 && "; ",
		link("stream", { id: stream.stream_id }, text(qualified(stream, visible(stream.title, NAME_CHARACTERS)), 80)),
		detail(stream) && [" (", text(detail(stream), 60), ")"],
	];
	const [first, rest] = [streams.slice(0, NAMED_SENSORS), streams.slice(NAMED_SENSORS)];
	return h(
		"div",
		{ class: `notice ${style}` },
		h("b", {}, title),
		": ",
		first.map(named),
		rest.length > 0 && [" ", h("details", {}, h("summary", {}, `and ${rest.length} more`), rest.map(named))],
	);
}

/** Whether the banner of an alarm already tells of this field. */
const isInBanner = ({ field }, { stream_id }) =>
	status.inBanners.some((each) => each.subject === stream_id && sameField(each.field, field));

function summaryForTab() {
	const [first, ...others] = having(isDanger);
	const more = others.length ? ` and ${others.length} more` : "";
	const warnings = [warnedOf(FAILED).length && "Sensor failed", warnedOf(LOW_BATTERY).length && "Low battery"];
	return {
		hazard: first && `${states(first)}: ${qualified(first)}${more}`,
		warning: warnings.filter(Boolean).join(", "),
	};
}

/** Keep the hazards at the top of `parent`, and the tab's title up to date, in every view and in the background. */
export function watchAttention(parent) {
	const hazards = stack();
	function draw() {
		const untold = having((field, stream) => isDanger(field) && !isInBanner(field, stream));
		patch(hazards, listing("alarm", "Hazard", untold, states));
	}
	async function read() {
		const found = await request("GET", inStore("attention"), { query: { consistency: "local" } });
		known = { ...found, streams: found.streams.filter((each) => !isAgentStream(each)) };
		showInTab(summaryForTab());
		status.dispatchEvent(new Event("attention"));
	}
	for (const news of ["attention", "banners"]) status.addEventListener(news, draw);
	parent.prepend(hazards);
	const refresh = warningsFrom(parent, read);
	repeat(null, POLL_MS, () => sparingly(refresh), { whileHidden: true });
}

/** The failed sensors and the low batteries, with which the view Now begins. It is empty if all is well. */
export function attentionList(signal) {
	const element = h("div", { class: "stack attention", role: "status" });
	const draw = () =>
		patch(
			element,
			listing("warning", "Sensor failed", warnedOf(FAILED), labels),
			listing("warning", "Low battery", lowBatteries(), level),
			known.omitted > 0 && hint(`Not listed: ${count(known.omitted, "further sensor")} in need of attention.`),
			!known.complete && hint("The node is still looking for sensors that need attention."),
		);
	status.addEventListener("attention", draw, { signal });
	draw();
	return element;
}
