// Forms, and dialogs that explain an action before it runs.

import { h } from "./dom.js";
import { day, timeOfDay, visible } from "./format.js";
import { button, problem, row, stack } from "./widgets.js";

let fields = 0;

/** A control with its label, and an optional explanation below it. */
export function labelled(label, control, help) {
	control.id = `field-${++fields}`;
	if (help) control.setAttribute("aria-describedby", `${control.id}-help`);
	return h(
		"div",
		{ class: "field" },
		h("label", { for: control.id }, label),
		control,
		help && h("small", { id: `${control.id}-help` }, help),
	);
}

export function field(label, name, { help, ...attributes } = {}) {
	return labelled(label, h("input", { name, autocapitalize: "off", spellcheck: "false", ...attributes }), help);
}

/** A field for a time in the viewer's zone, and a function that reads it. */
export function timeField(label, name, shownMs) {
	const value = `${day(new Date(shownMs))}T${timeOfDay(new Date(shownMs))}`;
	const element = field(label, name, { type: "datetime-local", step: 1, required: true, value });
	const typedMs = () => Date.parse(element.querySelector("input").value);
	// An unchanged time keeps its instant, since the hour at the end of daylight saving time occurs twice.
	return { element, ms: () => (typedMs() === Date.parse(value) ? shownMs : typedMs()) };
}

/** `options` are pairs of a value and its label. */
export function select(attributes, options, chosen) {
	return h(
		"select",
		attributes,
		options.map(([value, label]) => h("option", { value, selected: value === chosen }, visible(label, 60))),
	);
}

export const checkbox = (label, name, checked) =>
	h("label", { class: "row" }, h("input", { type: "checkbox", name, checked }), label);

/** Fields that few users need. They open when one of them has an error. */
export const folded = (label, ...content) => h("details", {}, h("summary", {}, label), stack(content));

/** An error that a form shows at its control named `field`. */
export class FieldError extends Error {
	constructor(field, message) {
		super(message);
		this.field = field;
	}
}

/** Show `error` below `control`, and return a function that removes it. */
function showAt(control, error) {
	const message = problem(error);
	message.id = `field-${++fields}`;
	control.parentNode.after(message);
	control.setAttribute("aria-invalid", "true");
	control.setAttribute("aria-errormessage", message.id);
	control.closest("details")?.setAttribute("open", "");
	control.focus();
	message.scrollIntoView({ block: "nearest" });
	return () => {
		message.remove();
		control.removeAttribute("aria-invalid");
		control.removeAttribute("aria-errormessage");
	};
}

/** A form that calls `submit` with its values, and shows any error. */
export function form(content, action, submit, ...otherButtons) {
	const submitButton = h("button", { type: "submit" }, action);
	const errors = stack();
	let clearField = null;
	async function onsubmit(event) {
		event.preventDefault();
		if (submitButton.hasAttribute("aria-disabled")) return;
		submitButton.setAttribute("aria-disabled", "true"); // `disabled` would take the focus away
		errors.replaceChildren();
		clearField?.();
		try {
			await submit(Object.fromEntries(new FormData(event.target)));
		} catch (error) {
			const control = error.field && event.target.elements.namedItem(error.field);
			if (control) clearField = showAt(control, error);
			else errors.append(problem(error));
		}
		submitButton.removeAttribute("aria-disabled");
	}
	return h("form", { onsubmit }, content, errors, row(otherButtons, submitButton));
}

/** A form whose fields are side by side. */
export function searchForm(content, submit) {
	const element = form(content, "Search", submit);
	element.className = "card filters";
	element.role = "search";
	return element;
}

/** A form in a dialog, which closes when `submit` succeeds. */
export function openDialog(title, content, action, submit) {
	const dialog = h("dialog", { "aria-labelledby": "dialog-title", onclose: () => dialog.remove() });
	async function submitAndClose(values) {
		await submit(values);
		dialog.close();
	}
	dialog.append(
		form(
			[h("h2", { id: "dialog-title" }, title), content],
			action,
			submitAndClose,
			button("Cancel", () => dialog.close()),
		),
	);
	document.body.append(dialog);
	dialog.showModal();
	return dialog;
}

/** A button that explains `act` and asks for confirmation. */
export function confirmButton(label, consequence, act) {
	return button(label, () => openDialog(`${label}?`, h("p", {}, consequence), label, act));
}
