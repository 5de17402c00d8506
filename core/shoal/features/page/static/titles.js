// Shows streams by their titles, and suggests texts for inputs.

import { h } from "./dom.js";
import { visible } from "./format.js";
import { hint, link, text } from "./widgets.js";

let lists = 0;

/** Untrusted text that wraps after the levels of a topic, rather than inside a word. */
const breakable = (value) =>
	h(
		"bdi",
		{},
		visible(value, 1024)
			.split(/(?<=\/)/)
			.map((level) => [level, h("wbr")]),
	);

/** What belongs below the title of a stream of /v1/latest: its name, its group, and whether it is hidden. */
export function remarks({ stream_id: id, title = id, group, hidden }) {
	const parts = [title !== id && id, group, hidden && "hidden in Now"].filter(Boolean);
	return parts.length > 0 && hint(parts.map((each, index) => [index > 0 && " · ", breakable(each)]));
}

export const titledLink = (stream) =>
	h("div", {}, link("stream", { id: stream.stream_id }, text(stream.title ?? stream.stream_id)), remarks(stream));

/** Give `input` a list of suggestions. Return a function that replaces them with pairs of a value and its label. */
export function suggestions(input) {
	const list = h("datalist", { id: `suggestions-${++lists}` });
	input.setAttribute("list", list.id);
	input.autocomplete = "off";
	input.after(list);
	return (pairs) =>
		list.replaceChildren(...pairs.map(([value, label]) => h("option", { value }, label && visible(label, 120))));
}
