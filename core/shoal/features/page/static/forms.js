// Forms, and dialogs that explain an action before it runs.

import { session } from "./api.js";
import { h, patch } from "./dom.js";
import { day, timeOfDay, visible } from "./format.js";
import { recovering } from "./recovery.js";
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

/** Remove the spaces that a phone's keyboard or a paste leaves around a text. A given or suggested one may need them. */
export function trimmed({ value, defaultValue, list }) {
	const isOffered = value === defaultValue || [...(list?.options ?? [])].some((each) => each.value === value);
	return isOffered ? value : value.trim();
}

/** Put an error of the node into the form's words. A control's `data-api` is its name in the API, if that differs. */
function inWordsOf({ elements }, error) {
	if (!error.fields) return error;
	const labelled = [...elements].filter(({ labels }) => labels?.length);
	const controlOf = (name) => labelled.find((each) => (each.dataset.api ?? each.name) === name);
	const labelOf = (control) => `“${control.labels[0].textContent}”`;
	const pointer = error.fields.pointer ?? "";
	const control = controlOf(pointer.split("/").findLast((step) => /\D/.test(step)));
	const message = error.message.replace(/`(\w+)`/g, (code, name) =>
		controlOf(name) ? labelOf(controlOf(name)) : code,
	);
	if (!control) return new Error(message);
	return new FieldError(
		control.name,
		pointer.startsWith("/") ? message.replaceAll(pointer, labelOf(control)) : message,
	);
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
		for (const input of event.target.querySelectorAll("input:not([type]), input[type=search]"))
			input.value = trimmed(input);
		try {
			await submit(Object.fromEntries(new FormData(event.target)));
		} catch (thrown) {
			const error = inWordsOf(event.target, thrown);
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

/** Open a dialog that needs data or a script first. `prepare` gets those, and returns a function that opens it. */
export function openWhenReady(title, prepare) {
	const [wanted, errors] = [new AbortController(), stack()];
	const signal = AbortSignal.any([wanted.signal, session.view.signal]);
	let waiting = null;
	async function work() {
		const open = await prepare();
		if (signal.aborted) return;
		waiting?.remove();
		if (!document.querySelector("dialog")) open(); // not twice after a double click
	}
	function report(error) {
		if (!error) return;
		patch(errors, problem(error));
		if (document.querySelector("dialog")) return;
		waiting = openDialog(title, errors, "Close", () => {});
		waiting.addEventListener("close", () => wanted.abort());
	}
	recovering(signal, work, report)();
}

/** A button that explains `act` and asks for confirmation. */
export function confirmButton(label, consequence, act) {
	return button(label, () => openDialog(`${label}?`, h("p", {}, consequence), label, act));
}
