// Charts that the user has added. The browser keeps them for each store.

import { session } from "./api.js";
import { h } from "./dom.js";
import { keysOf, numericFields } from "./fields.js";
import { withUnit } from "./format.js";
import { ask, field } from "./forms.js";
import { button, hint } from "./widgets.js";

const MOST_PINS = 24;

const pins = () => JSON.parse(localStorage.getItem(`pins/${session.store}`) ?? "[]");
const save = (all) => localStorage.setItem(`pins/${session.store}`, JSON.stringify(all));
const without = (query) => pins().filter((pin) => JSON.stringify(pin.query) !== JSON.stringify(query));

/** Arguments for Chart. `changed` is called after one was unpinned. */
export function pinnedCharts(changed) {
	function unpin(query) {
		save(without(query));
		changed();
	}
	return pins().map(({ query, unit }) => ({
		title: `${query.stream || query.type}: ${keysOf(query.field).join(" ")}`,
		lines: [{ query }],
		format: withUnit(unit),
		control: button("Unpin", () => unpin(query)),
	}));
}

/** A button that asks for a new chart, with suggestions from `event` if there is one. */
export function pinButton(changed, event) {
	const fields = numericFields(event?.data);
	const content = () => [
		hint(
			event
				? "The chart appears in Now, in this browser."
				: "To have this filled in, open an event and choose Pin a chart there.",
		),
		field("Event type", "type", { required: true, value: event?.event_type }),
		field("Field", "field", {
			required: true,
			list: "fields",
			value: fields.length === 1 && fields[0],
			help: "A number in the data, such as celsius or air.humidity.",
		}),
		h(
			"datalist",
			{ id: "fields" },
			fields.map((value) => h("option", { value })),
		),
		field("Stream", "stream", { value: event?.stream_id, help: "Leave it empty for all streams." }),
		field("Unit", "unit", { maxlength: 10, placeholder: "°C" }),
	];
	function pin({ unit, ...query }) {
		if (without(query).length >= MOST_PINS) throw new Error(`${MOST_PINS} charts are pinned already. Unpin one first.`);
		save([...without(query), { query, unit }]);
		changed();
	}
	return (!event || fields.length > 0) && button("Pin a chart", () => ask("Pin a chart", content(), "Pin", pin));
}
