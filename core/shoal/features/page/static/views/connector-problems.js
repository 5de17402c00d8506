// Shows what is wrong with an input or an output, with the buttons that the advice names.

import { h } from "../dom.js";
import { count } from "../format.js";
import { confirmButton } from "../forms.js";
import { notice, row, text, time, warning } from "../widgets.js";
import { change } from "./connector-changes.js";

// The node words its advice for the command line.
const PAGE_WORDS = [
	[/set --from beginning/g, "edit it to start from the beginning"],
	[/--table/g, "the option “Table”"],
	[/a --prefix/g, "a prefix"],
	[/--type-template/g, "the option “Event type”"],
	[/Run `shoal output skip`/g, "Press “Give up parked events”"],
	[/`shoal output skip`/g, "“Give up parked events”"],
	[/`shoal output replay[^`]*`/g, "“Send parked events again”"],
	[/the password in the URL/g, "the password"],
	[/set it again with the full URL/g, "edit it, and type the login again"],
];

/** A message of the node, with the page's controls in the place of commands and their options. */
export function advice(message) {
	return text(
		PAGE_WORDS.reduce((result, [pattern, words]) => result.replace(pattern, words), message),
		600,
	);
}

export const discovered = ({ devices, topics }) => `${count(devices, "device")} with ${count(topics, "topic")}`;

/** The error, refusals and warnings of a connector. Without `onSaved`, the user may not change it. */
export function connectorProblems(kind, { name, exclude, status }, onSaved) {
	const error = status.last_error && [advice(status.last_error), h("br"), time(status.last_error_at)];
	function excludeButton(filter) {
		const consequence = [
			"The messages of ",
			text(filter, 256),
			" are no longer stored. Stored events remain. To undo this, edit the input.",
		];
		const withFilter = (newest) => ({ exclude: [...new Set([...newest.exclude, filter])] });
		return row(confirmButton("Exclude the topic", consequence, () => change(kind, name, withFilter).then(onSaved)));
	}
	function refusal({ subject, reason, exclude: filter }) {
		if (filter && exclude.includes(filter)) return notice(text(subject, 200), " had a problem, and is excluded now.");
		return [
			warning(kind === "input" ? "Problem with " : "Parked: ", text(subject, 200), ": ", advice(reason)),
			filter && onSaved && excludeButton(filter),
		];
	}
	return [
		error && (status.state === "failing" ? warning(error) : notice("Last error: ", error)),
		status.refusals.map(refusal),
		(status.warnings ?? []).map((each) => warning(advice(each))),
	];
}
