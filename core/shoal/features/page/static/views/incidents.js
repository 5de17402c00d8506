// The table of the incidents that have ended.

import { getLocal, inStore } from "../api.js";
import { watchesStreams } from "../charts/alarms.js";
import { count, number } from "../format.js";
import { titledLink } from "../titles.js";
import { button, card, hint, row, table, text, time } from "../widgets.js";

const PAGE_INCIDENTS = 20;

/** A duration in its largest unit and the next one, such as "3 hours 40 minutes". */
function lasted(ms) {
	const seconds = Math.round(ms / 1000);
	const parts = Object.entries({
		day: Math.floor(seconds / 86_400),
		hour: Math.floor(seconds / 3600) % 24,
		minute: Math.floor(seconds / 60) % 60,
		second: seconds % 60,
	});
	const first = parts.findIndex(([, amount]) => amount > 0);
	const shown = parts.slice(first, first + 2).filter(([, amount]) => amount > 0);
	return shown.map(([unit, amount]) => count(amount, unit)).join(" ") || "0 seconds";
}

/** A function that makes a card with one page of the alarms' incidents. It calls `refresh` to turn the page. */
export function pastIncidents(refresh) {
	let first = 0;
	let streams = new Map(); // those on the page; a stream that does not exist is undefined

	async function findStreams(ids) {
		const find = async (stream) =>
			streams.has(stream) ? streams.get(stream) : (await getLocal(inStore("latest"), { stream })).streams[0];
		// A title that cannot be read must not hide the alarms. The name stands in until the next refresh.
		const found = await Promise.allSettled([...new Set(ids)].map(async (id) => [id, await find(id)]));
		streams = new Map(found.map(({ value }) => value).filter(Boolean));
	}

	const turn = (label, to) =>
		button(label, () => {
			first = to;
			refresh();
		});

	return async (alarms) => {
		const all = alarms
			.flatMap((alarm) =>
				(alarm.past ?? []).map(({ subject, since, until }) => ({
					name: alarm.name,
					subject,
					isStream: watchesStreams(alarm),
					sinceMs: Date.parse(since),
					untilMs: Date.parse(until),
				})),
			)
			.sort((a, b) => b.sinceMs - a.sinceMs);
		if (!all.length) return card("Past incidents", hint("No incident has ended yet."));
		if (first >= all.length) first = 0;
		const [start, end] = [first, Math.min(all.length, first + PAGE_INCIDENTS)];
		const shown = all.slice(start, end);
		await findStreams(shown.filter(({ isStream }) => isStream).map(({ subject }) => subject));
		const columns = {
			Alarm: ({ name }) => text(name),
			For: ({ subject, isStream }) =>
				isStream && streams.get(subject) ? titledLink(streams.get(subject)) : text(subject),
			Start: ({ sinceMs }) => time(sinceMs),
			End: ({ untilMs }) => time(untilMs),
			// The board's clock may have been set back in between.
			Duration: ({ sinceMs, untilMs }) => (untilMs < sinceMs ? "unknown" : lasted(untilMs - sinceMs)),
		};
		return card(
			"Past incidents",
			table(columns, shown),
			row(
				hint(`${number(start + 1)} to ${number(end)} of ${number(all.length)}. An alarm keeps its latest 100.`),
				end < all.length && turn("Older incidents", end),
				start > 0 && turn("Newer incidents", start - PAGE_INCIDENTS),
			),
		);
	};
}
