// Mutes an alarm or one of its incidents, and shows until when.

import { hasGlobalRole, inStore, request } from "./api.js";
import { h } from "./dom.js";
import { FieldError, field, labelled, openDialog, select } from "./forms.js";
import { button, hint, text, time, whole } from "./widgets.js";

const UNITS_MS = { minutes: 60_000, hours: 3_600_000, days: 86_400_000 };
const LONGEST_DAYS = 30;

/** What an alarm fires for. A subject with several detectors or sensors has an incident for each `part`. */
export const incidentsOf = ({ name, firing }) =>
	firing
		.flatMap((each) => each.parts?.map((part) => ({ subject: each.subject, since: each.since, ...part })) ?? each)
		.map((each) => ({ ...each, alarm: name }));

/** Mutes the `incident` of the alarm `name`, or without one the whole alarm. */
export function muteButton(name, incident, refresh) {
	async function mute({ amount, unit }) {
		const for_ms = Math.round(amount * UNITS_MS[unit]);
		if (for_ms < 1 || for_ms > LONGEST_DAYS * UNITS_MS.days)
			throw new FieldError("amount", `Enter a time of more than 0, and at most ${LONGEST_DAYS} days.`);
		const body = { for_ms, subject: incident?.subject, part: incident?.part };
		await request("PUT", inStore("alarms", name, "mute"), { body });
		await refresh();
	}
	const units = Object.keys(UNITS_MS).map((unit) => [unit, unit]);
	const content = () => [
		incident && h("p", {}, whole(incident.latest ?? incident.message)),
		hint(
			incident
				? "The alarm still notifies you of anything else."
				: "The alarm sends neither new incidents nor reminders.",
			" When the mute ends, you are told of what is still firing.",
		),
		h(
			"div",
			{ class: "row filters" },
			field("Mute for", "amount", { type: "number", step: "any", min: 0, required: true, value: 2 }),
			labelled("Unit", select({ name: "unit" }, units, "hours")),
		),
	];
	const open = () => openDialog(["Mute ", text(name)], content(), "Mute", mute);
	return hasGlobalRole("admin") && button(incident ? "Mute" : "Mute alarm", open);
}

/** What follows the message of an incident: the end of its mute, or a button that begins one. */
export const muteOf = (name, incident, refresh) =>
	incident.muted_until
		? [" (muted until ", time(incident.muted_until), ")"]
		: [" ", muteButton(name, incident, refresh)];
