// The dialog in which an admin overrides how a stream and its fields are shown.

import { get, inStore, request } from "../api.js";
import { h } from "../dom.js";
import { EDITOR_TITLE } from "../editing.js";
import { checkbox, labelled, openDialog } from "../forms.js";
import { suggestions } from "../titles.js";
import { button, hint, link, stack, text } from "../widgets.js";
import { orderChanges, resetChanges, textChange } from "./describe-changes.js";

export const hasStyleSheet = true;

const NAME_CHARACTERS = 80;
const UNIT_CHARACTERS = 16;

/** Read what the editor of the stream `id` needs, and return a function that opens it. */
export async function prepareEditor(id, onSaved) {
	const [path, query] = [inStore("overrides"), { stream: id }];
	const [stored, latest] = await Promise.all([get(path, query), get(inStore("latest"), query)]);
	const { defaults, override, groups } = stored;
	const content = stack();
	let edited;
	let isReset = false;
	function show(...source) {
		edited = editor(defaults, ...source, groups);
		content.replaceChildren(...edited.elements);
	}
	function reset() {
		isReset = true;
		show({}, []);
	}
	async function save() {
		const body = edited.changes();
		if (isReset) await request("PATCH", path, { query, body: resetChanges(override) });
		if (Object.keys(body).length) await request("PATCH", path, { query, body });
		await onSaved();
	}
	show(override, latest.streams[0]?.fields.map(({ field }) => field) ?? []);
	// A field whose readings are all ignored has no chart in its tile.
	const mended = Object.entries(override.fields ?? {})
		.filter(([, { valid, ignore, reports_every }]) => valid || ignore || reports_every)
		.map(([field]) => link("chart", { stream: id, field, range: "All" }, "Mended history of ", text(field)));
	const parts = [hint(text(id)), content, mended, button("Use the defaults", reset)];
	return () => openDialog(EDITOR_TITLE, parts, "Save", save);
}

/** An input for a text that is `own` or else `usual`. Emptying it means none if `mayBeNone`, and otherwise the default. */
function textInput(own, usual, maxlength, mayBeNone) {
	const input = h("input", { value: own ?? usual, maxlength, placeholder: mayBeNone ? "none" : usual });
	const shown = input.value;
	return { input, change: () => textChange(input.value.trim() || (mayBeNone ? "" : usual), shown, usual) };
}

const withoutUndefined = (values) =>
	Object.fromEntries(Object.entries(values).filter(([, value]) => value !== undefined));

/** The controls for `override`, and a function that returns what the user has changed. `order` has the fields' names. */
function editor(defaults, override, order, groups) {
	const title = textInput(override.title, defaults.title, NAME_CHARACTERS, false);
	const group = textInput(override.group, defaults.group, NAME_CHARACTERS, true);
	const groupField = labelled("Group", group.input, "A room, for example. Now shows the streams of a group together.");
	suggestions(group.input)(groups.map((name) => [name]));
	const hiddenField = checkbox("Hide in Now", "hidden", override.hidden ?? defaults.hidden);
	const hidden = hiddenField.querySelector("input");
	const list = fieldList(fieldRows(defaults, override, order));
	function changes() {
		const hiddenChange = hidden.checked === defaults.hidden ? null : hidden.checked;
		const fields = list.changes();
		return withoutUndefined({
			title: title.change(),
			group: group.change(),
			hidden: hidden.checked === hidden.defaultChecked ? undefined : hiddenChange,
			fields: fields.length ? Object.fromEntries(fields) : undefined,
		});
	}
	const hiddenHint = hint(
		"A hidden detector of a leak, smoke or gas is still watched while it reports. If it is harmless, mark its field as a diagnostic.",
	);
	const parts = [labelled("Title", title.input), groupField, hiddenField, hiddenHint, list.element];
	return { elements: [h("div", { class: "stack describe" }, parts)], changes };
}

/** The fields in the order in which they are shown. */
function fieldRows(defaults, override, order) {
	const overrides = new Map(Object.entries(override.fields ?? {}));
	const tie = ({ name }) => (order.includes(name) ? order.indexOf(name) : order.length);
	return Object.entries(defaults.fields)
		.map(([name, usual]) => {
			const own = overrides.get(name) ?? {};
			const diagnostic = own.diagnostic ?? (own.rank == null && usual.diagnostic);
			return {
				name,
				usual,
				diagnostic,
				folded: diagnostic,
				rank: own.rank ?? usual.rank,
				label: textInput(own.label, usual.label, NAME_CHARACTERS, false),
				unit: textInput(own.unit, usual.unit, UNIT_CHARACTERS, true),
			};
		})
		.sort((a, b) => a.diagnostic - b.diagnostic || a.rank - b.rank || tie(a) - tie(b))
		.map((row, place) => ({ ...row, place }));
}

function fieldList(rows) {
	const items = stack();
	const announcement = h("p", { class: "muted", role: "status" }, "A tile leads with the first field.");

	function arrange() {
		rows.sort((a, b) => a.folded - b.folded);
		items.replaceChildren(...rows.map(({ element }) => element));
		for (const [index, row] of rows.entries()) {
			row.box.checked = row.folded;
			// `disabled` would take the focus away.
			row.up.ariaDisabled = index === 0;
			row.down.ariaDisabled = index === rows.length - 1;
		}
	}

	function moved(row, control) {
		row.moved = true;
		arrange();
		control.focus();
		announcement.replaceChildren(text(row.name), ` is now number ${rows.indexOf(row) + 1} of ${rows.length}.`);
	}

	function move(row, step, control) {
		const index = rows.indexOf(row);
		const other = rows[index + step];
		if (!other) return;
		[rows[index], rows[index + step]] = [other, row];
		row.folded = other.folded; // diagnostics are always last
		moved(row, control);
	}

	for (const row of rows) {
		const mover = (label, symbol, step) =>
			h("button", { type: "button", "aria-label": label, onclick: ({ target }) => move(row, step, target) }, symbol);
		const foldedField = checkbox("Diagnostic (folded away)");
		Object.assign(row, {
			up: mover("Move up", "↑", -1),
			down: mover("Move down", "↓", 1),
			box: foldedField.querySelector("input"),
		});
		row.box.onchange = () => {
			row.folded = row.box.checked;
			moved(row, row.box);
		};
		row.element = h(
			"fieldset",
			{},
			h("legend", {}, text(row.name)),
			labelled("Label", row.label.input),
			labelled("Unit", row.unit.input),
			row.up,
			row.down,
			foldedField,
		);
	}
	arrange();

	function changes() {
		const order = orderChanges(rows);
		return rows
			.map((row) => [
				row.name,
				withoutUndefined({ label: row.label.change(), unit: row.unit.change(), ...order.get(row) }),
			])
			.filter(([, change]) => Object.keys(change).length);
	}
	return { element: rows.length > 0 && [h("h3", {}, "Fields"), announcement, items], changes };
}
