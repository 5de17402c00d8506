// Shows what is wrong with an input or an output, with the buttons that the advice names.

import { h } from "../dom.js";
import { count } from "../format.js";
import { FieldError, field, openDialog } from "../forms.js";
import { button, finding, notice, row, text, time, warning, whole } from "../widgets.js";
import { change } from "./connector-changes.js";

const BEHIND = {
	what: "The target has events of this site that this store lacks, as after a restore",
	remedy: "Decisions here ignore those events, so get them back (`shoal manual operate/sites`).",
};

export const discovered = ({ devices, topics }) => `${count(devices, "device")} with ${count(topics, "topic")}`;

/** The error, refusals and warnings of a connector. Without `onSaved`, the user may not change it. */
export function connectorProblems(kind, { name, exclude, status }, onSaved) {
	const error = status.last_error && [whole(status.last_error), h("br"), time(status.last_error_at)];
	function refusal({ subject, reason, excludable }) {
		if (excludable && exclude.includes(subject))
			return notice(text(subject, 200), " had a problem, and is excluded now.");
		return [
			warning(kind === "input" ? "Problem with " : "Parked: ", text(subject, 200), ": ", whole(reason)),
			excludable && onSaved && row(button("Exclude the topic", () => openExcludeDialog(name, subject, onSaved))),
		];
	}
	return [
		error && (status.state === "failing" ? warning(error) : notice("Last error: ", error)),
		status.is_behind && warning(finding(BEHIND)),
		status.refusals.map(refusal),
		(status.warnings ?? []).map((each) => warning(whole(each))),
	];
}

function openExcludeDialog(name, subject, onSaved) {
	async function exclude({ exclude: topic }) {
		// The status masks secrets and shortens long topics, and such a filter would match nothing.
		if (topic === subject && /\*\*\*|…/.test(topic))
			throw new FieldError("exclude", "A part of this topic is not shown. Write + in the place of that level.");
		onSaved(await change("input", name, (newest) => ({ exclude: [...new Set([...newest.exclude, topic])] })));
	}
	const help = "Its messages are no longer stored. Stored events remain. To undo this, edit the input.";
	const content = field("Topic", "exclude", { required: true, value: subject, help });
	openDialog("Exclude the topic?", content, "Exclude the topic", exclude);
}
