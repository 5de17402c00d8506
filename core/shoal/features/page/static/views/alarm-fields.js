// Offers streams by their titles, fields by their labels and states by their words in the form of an alarm.

import { getLocal, inStore, session } from "../api.js";
import { AGE_UNKNOWN, FAILED, valueText } from "../charts/sensors.js";
import { sameField } from "../charts/series.js";
import { h, patch } from "../dom.js";
import { labelled, select, trimmed } from "../forms.js";
import { recovering } from "../recovery.js";
import { suggestions } from "../titles.js";
import { button, hint, stack, text, warning, whole } from "../widgets.js";

const OFFERED_STREAMS = 1000;
const PAGE_STREAMS = 100;
const FIELD_BUTTONS = 8;
const SAMPLED_STREAMS = 50;

const COUNTER =
	"This field is a meter's total, which keeps growing. A limit applies to that total, and not to the consumption that the chart's bars show. To hear of a high consumption, choose a field with the power or the flow.";

const unavailable = (what, error) => hint(`No ${what} can be suggested. `, whole(error.message));
const labelOf = ({ field, label = field, unit }) => (unit ? `${label} (${unit})` : label);

/** Add suggestions to the inputs `stream` and `field` in `parent`, if it has them. Any other text can still be typed. */
export function offerChoices(parent) {
	const [stream, field] = ["stream", "field"].map((name) => parent.querySelector(`[name=${name}]`));
	if (stream) offerStreams(stream);
	if (field) offerFields(field, stream, stateChoice(parent));
}

function offerStreams(input) {
	const suggest = suggestions(input);
	const errors = input.parentElement.appendChild(stack());
	async function readAll() {
		const pairs = [];
		let after = null;
		do {
			const { streams, next } = await getLocal(inStore("latest"), { after, limit: PAGE_STREAMS });
			after = next;
			pairs.push(...streams.map(({ stream_id, title }) => [stream_id, title]));
			suggest(pairs);
		} while (after && pairs.length < OFFERED_STREAMS);
	}
	recovering(session.view.signal, readAll, (error) => patch(errors, error && unavailable("streams", error)))();
}

function explanation(info) {
	if (info.failed) return hint(text(info.label), `: ${FAILED}.`);
	const value = `${valueText(info)} ${info.unit ?? ""}`.trim();
	return hint(
		text(info.retained ? `${info.label} was ${value} (${AGE_UNKNOWN})` : `${info.label} is now ${value}`),
		".",
	);
}

/** Return a function that offers a field's states for the input `equals`. Only one that means trouble is preset. */
function stateChoice(parent) {
	const [equals, ...limits] = ["equals", "above", "below"].map((name) => parent.querySelector(`[name=${name}]`));
	if (!equals) return () => undefined; // this kind of alarm compares with no state
	const element = stack();
	equals.closest(".row").before(element);
	let [options, isPreset] = [[], false];
	function draw() {
		const chosen = options.find((option) => option.includes(equals.value))?.[0];
		const menu = select({ onchange }, [["", "Choose a state"], ...options], chosen);
		element.replaceChildren(...(options.length ? [labelled("State", menu)] : []));
	}
	function onchange({ target }) {
		[equals.value, isPreset] = [target.value, false];
		for (const limit of limits) limit.value = "";
	}
	for (const input of [equals, ...limits])
		input.oninput = () => {
			if (isPreset && input !== equals) equals.value = "";
			isPreset = false;
			draw();
		};
	return ({ states = [], words = {}, alarm_state } = {}, isOneStream = false) => {
		const word = (state) => (Object.hasOwn(words, state) ? words[state] : state);
		// Several sensors may store the same state in different ways, but they share its word.
		const value = (state) => (isOneStream ? state : word(state));
		options = states.map((state) => [value(state), word(state)]);
		isPreset ||= [equals, ...limits].every((input) => !input.value);
		if (isPreset) equals.value = alarm_state ? value(alarm_state) : "";
		draw();
	};
}

function offerFields(input, streamInput, offerStates) {
	const suggest = suggestions(input);
	const choices = input.parentElement.appendChild(stack());
	let fields = [];
	let isOneStream = false; // several have no common value

	function show() {
		const chosen = fields.find(({ field }) => sameField(field, trimmed(input)));
		const choose = (info) =>
			button(text(labelOf(info)), () => {
				input.value = info.field;
				show();
			});
		offerStates(chosen, isOneStream);
		suggest(fields.map((info) => [info.field, labelOf(info)]));
		patch(
			choices,
			fields.length > 0 &&
				h(
					"div",
					{ class: "row suggestions", role: "group", "aria-label": "Suggestions" },
					fields.slice(0, FIELD_BUTTONS).map(choose),
				),
			chosen && isOneStream && explanation(chosen),
			chosen?.counter && input.form.elements.above && warning(COUNTER),
		);
	}

	async function readFields() {
		const typed = trimmed(streamInput);
		const query = /[*?]/.test(typed) ? { stream_pattern: typed, limit: SAMPLED_STREAMS } : { stream: typed };
		const streams = typed ? (await getLocal(inStore("latest"), query)).streams : [];
		const all = streams.flatMap((each) => each.fields);
		isOneStream = streams.length === 1;
		fields = all.filter((info, index) => all.findIndex(({ field }) => field === info.field) === index);
		show();
	}
	const update = recovering(session.view.signal, readFields, (error) => {
		if (!error) return;
		fields = [];
		suggest([]);
		patch(choices, unavailable("fields", error));
	});
	streamInput.oninput = update;
	input.oninput = show;
	update();
}
