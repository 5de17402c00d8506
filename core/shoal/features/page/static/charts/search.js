// Searches the sensors by all that their tiles show.
//
// The node finds ids, titles and groups at once, also within a family of a million streams. Labels and units depend on
// a stream's events, so the page looks for those itself, among the streams that have tiles.

import { listSensors, PAGE_STREAMS } from "./families.js";

const SEARCHED_PAGES = 4;

// NFKC makes ℃ equal to °C, and CO₂ to CO2.
const plain = (words) => words.normalize("NFKC").toLowerCase();

function hasWords({ stream_id, title, group, fields }, search) {
	const ofFields = fields.flatMap(({ field, label, unit }) => [field, label, unit]);
	const all = plain([stream_id, title, group, ...ofFields].join(" "));
	return plain(search)
		.split(/\s+/)
		.every((word) => all.includes(word));
}

/** Like `listSensors`, but a search also finds the streams that have each of its words in a label or a unit. */
export async function readSensors({ search, after }) {
	const named = await listSensors({ search, after });
	if (!search) return named;
	const found = new Map(named.streams.map((each) => [each.stream_id, each]));
	let next = after;
	for (let pages = 0; pages < SEARCHED_PAGES; pages++) {
		const page = await listSensors({ after: next });
		for (const each of page.streams) if (hasWords(each, search)) found.set(each.stream_id, each);
		next = page.next;
		if (!next || found.size >= PAGE_STREAMS) break;
	}
	// The page ends where the shorter search has ended, so that the next one misses nothing.
	const [end = null] = [named.next, next].filter(Boolean).sort();
	return { streams: [...found.values()].filter(({ stream_id }) => !end || stream_id <= end), next: end, families: [] };
}
