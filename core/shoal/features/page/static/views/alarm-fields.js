// Offers streams by their titles and fields by their labels in the form of an alarm.

import { getLocal, inStore } from "../api.js";
import { h, patch } from "../dom.js";
import { number } from "../format.js";
import { coalesced } from "../polling.js";
import { suggestions } from "../titles.js";
import { button, hint, stack, text } from "../widgets.js";

const OFFERED_STREAMS = 1000;
const PAGE_STREAMS = 100;
const FIELD_BUTTONS = 8;
const SAMPLED_STREAMS = 50;

const unavailable = (what, error) => hint(`No ${what} can be suggested. `, text(error.message, 300));
const labelOf = ({ field, label = field, unit }) => (unit ? `${label} (${unit})` : label);

/** Add suggestions to the inputs `stream` and `field` in `parent`, if it has them. Any other text can still be typed. */
export function offerChoices(parent) {
	const [stream, field] = ["stream", "field"].map((name) => parent.querySelector(`[name=${name}]`));
	if (stream) offerStreams(stream);
	if (field) offerFields(field, stream);
}

async function offerStreams(input) {
	const suggest = suggestions(input);
	const pairs = [];
	try {
		let after = null;
		do {
			const { streams, next } = await getLocal(inStore("latest"), { after, limit: PAGE_STREAMS });
			after = next;
			pairs.push(...streams.map(({ stream_id, title }) => [stream_id, title]));
			suggest(pairs);
		} while (after && pairs.length < OFFERED_STREAMS);
	} catch (error) {
		input.after(unavailable("streams", error));
	}
}

/** What a limit or a text is compared with. A contact's `true` means closed, which is easy to get wrong. */
function explanation(info) {
	const words = Object.entries(info.words ?? {}).map(([state, word]) => `${state} means ${word}`);
	const value = info.kind === "number" ? `${number(info.value)} ${info.unit ?? ""}`.trim() : info.value;
	return hint(text([`${info.label ?? info.field} is now ${value}`, ...words].join("; ")), ".");
}

function offerFields(input, streamInput) {
	const suggest = suggestions(input);
	const choices = input.parentElement.appendChild(stack());
	let fields = [];
	let isOneStream = false; // several have no common value

	function show() {
		const chosen = fields.find(({ field }) => field === input.value);
		const choose = (info) =>
			button(text(labelOf(info)), () => {
				input.value = info.field;
				show();
			});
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
		);
	}

	const update = coalesced(async () => {
		const typed = streamInput.value;
		const query = /[*?]/.test(typed) ? { stream_pattern: typed, limit: SAMPLED_STREAMS } : { stream: typed };
		try {
			const streams = typed ? (await getLocal(inStore("latest"), query)).streams : [];
			const all = streams.flatMap((each) => each.fields);
			isOneStream = streams.length === 1;
			fields = all.filter((info, index) => all.findIndex(({ field }) => field === info.field) === index);
			show();
		} catch (error) {
			fields = [];
			suggest([]);
			patch(choices, unavailable("fields", error));
		}
	});
	streamInput.oninput = update;
	input.oninput = show;
	update();
}
