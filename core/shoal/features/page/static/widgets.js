// The elements that the views are made of.

import { queryString, session } from "./api.js";
import { h } from "./dom.js";
import { count, dateTime, visible } from "./format.js";

const SHOWN_CHARACTERS = 20_000;

export const address = (view, parameters) => `#/${view}${queryString(parameters)}`;
export const link = (view, parameters, ...content) => h("a", { href: address(view, parameters) }, content);
/** A link to a view of `store`, which need not be the selected one. */
export const storeLink = (store, view, parameters, ...content) =>
	h("a", { href: (store === session.store ? "" : queryString({ store })) + address(view, parameters) }, content);
export const button = (label, onclick) => h("button", { type: "button", onclick }, label);

/** Untrusted text, cut only if no name is as long. Its writing direction does not affect the text around it. */
export const text = (value, limit = 512) => h("bdi", {}, visible(String(value), limit));
/** A message of the node. It may end with a remedy, of which a part is useless or misleading. */
export const whole = (message) => text(message, SHOWN_CHARACTERS);
export const time = (value) => h("time", {}, dateTime(new Date(value)));
export const badge = (good, label) => h("span", { class: good ? "badge" : "badge warning" }, label);
export const notice = (...content) => h("p", { class: "notice" }, content);
export const warning = (...content) => h("p", { class: "notice warning" }, content);
export const firingBadge = () => h("span", { class: "badge alarm" }, "firing");
export const firingNotice = (...content) => h("p", { class: "notice alarm" }, content);
export const noticeOf = (level) => ({ info: notice, warning, critical: firingNotice })[level];
export const problem = (error) => h("p", { class: "notice warning", role: "alert" }, whole(error.message));

const withCode = (sentence) => sentence.split("`").map((part, index) => (index % 2 ? h("code", {}, part) : part));

/** A problem that the node reports about itself. Its commands are shown as code. */
export const finding = ({ what, remedy }) =>
	h("bdi", {}, withCode(visible(remedy ? `${what}. ${remedy}` : what, 20000)));

/** A help text. Text between backticks is shown as code. */
export function hint(...content) {
	return h(
		"p",
		{ class: "muted" },
		content.map((each) => (typeof each === "string" ? withCode(each) : each)),
	);
}

export const row = (...content) => h("div", { class: "row" }, content);
export const stack = (...content) => h("div", { class: "stack" }, content);
export const cards = (...content) => h("div", { class: "cards" }, content);
export const card = (title, ...content) => h("section", { class: "card" }, title && h("h2", {}, title), content);
export const heading = (title, ...controls) => row(h("h1", { tabindex: -1 }, title), controls);

/** Links to the first page of a list, if `parameters.after` names a later one, and to the page after `next`. */
export function pageLinks(view, parameters, next, nextLabel) {
	const to = (label, after) => link(view, { ...parameters, after }, label);
	const links = [parameters.after && to("First page", null), next != null && to(nextLabel, next)].filter(Boolean);
	return links.length > 0 && row(links);
}

/** Says that a list may lack `things`, if the token is only for some streams. */
export const tokenLimit = (things = "the streams") =>
	session.access.streams.length > 0 &&
	hint(`This token sees only ${things} `, text(session.access.streams.join(", ")), ". The store may have others.");

/** Labelled values. Those that are null or false are left out. */
export function facts(values) {
	const known = Object.entries(values).filter(([, value]) => value != null && value !== false);
	return h(
		"dl",
		{},
		known.map(([label, value]) => [h("dt", {}, label), h("dd", {}, value)]),
	);
}

/** `columns` maps each heading to a function that gives the cell for an item. */
export function table(columns, items) {
	const headings = Object.keys(columns).map((label) => h("th", { scope: "col" }, label));
	return h("table", {}, h("thead", {}, h("tr", {}, headings)), h("tbody", {}, tableRows(columns, items)));
}

export function tableRows(columns, items) {
	const cells = (item) => Object.entries(columns).map(([label, cell]) => h("td", { "data-label": label }, cell(item)));
	return items.map((item) => h("tr", {}, cells(item)));
}

/** Preformatted text. A long text is truncated, and can be downloaded in full. */
export function block(content) {
	return [
		h("pre", { tabindex: 0 }, visible(content, SHOWN_CHARACTERS)),
		content.length > SHOWN_CHARACTERS &&
			button(`Download all ${count(content.length, "character")}`, () => download(content)),
	];
}

export const json = (value) => block(JSON.stringify(value, null, 2));

/** The `data` or `metadata` of an event or a snapshot. */
export function payload(stored, part) {
	const encoded = stored[`${part}_base64`];
	if (encoded === undefined) return json(stored[part] ?? null);
	return [hint(text(stored[`${part}_content_type`]), ", shown as Base64"), block(encoded)];
}

export function download(content, name = "shoal.txt") {
	const href = URL.createObjectURL(new Blob([content], { type: "text/plain" }));
	h("a", { href, download: name }).click();
	URL.revokeObjectURL(href);
}
