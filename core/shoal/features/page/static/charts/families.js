// Lists the streams that get tiles. A family, such as a shop's orders, is many short streams with one prefix. It gets
// one link instead, and the listing skips its names, so its size costs nothing.

import { getLocal, inStore } from "../api.js";
import { conditionOf, status } from "../status.js";
import { watchesStreams } from "./alarms.js";
import { isAgentStream } from "./board.js";
import { matches, sameField } from "./series.js";

export const PAGE_STREAMS = 500;
const REQUEST_STREAMS = 200;
const MAX_REQUESTS = 10;
const MAX_FAMILIES = 50;
const FAMILY_STREAMS = 100;
const FAMILY_WITH_IDS = 3; // names that end with a UUID or a ULID need less company
const FAMILY_SHARE = 0.8; // even a shop has a few long orders
const SHORT_EVENTS = 50;
const STEADY_US = 1e6; // the events of one command are regular too, but much closer
const QUANTITY_RANK = 390; // the node ranks well-known quantities and states, such as a temperature, below this
const GENERATED_ID = /(?:[\da-f]{8}(?:-?[\da-f]{4}){3}-?[\da-f]{12}|0[\da-z]{25})$/i;
const LAST_CHARACTER = "\u{10fffd}";

const latest = (query) => getLocal(inStore("latest"), { limit: REQUEST_STREAMS, ...query });
const within = (prefix) => (stream) => stream.stream_id.startsWith(prefix);
const isPattern = (name) => /[*?]/.test(name);

/** A page of the streams with values, and the prefixes of the families among them. It may take several requests. */
export async function listSensors({ search, after }) {
	const families = [];
	const examined = new Set();
	let streams = [];
	let next = after;
	for (let requests = 0; requests < MAX_REQUESTS + families.length && streams.length < PAGE_STREAMS; requests++) {
		const page = await latest({ search, after: next, with_values: true });
		streams.push(...page.streams.filter((each) => !isAgentStream(each)));
		next = page.next;
		for (const prefix of search ? [] : candidates(streams, next)) {
			if (examined.has(prefix) || examined.size === MAX_FAMILIES) continue;
			const members = streams.filter(within(prefix));
			// A listing that ends at a stream without values may have passed a whole family of those.
			const isUnseen = !members.length && next?.startsWith(prefix) && !next.endsWith(LAST_CHARACTER);
			if (!isUnseen && !isFamily(prefix, members)) continue;
			examined.add(prefix);
			const kept = await keptInFamily(prefix, isUnseen ? (await latest({ prefix })).streams : members);
			if (!kept) continue;
			families.push(prefix);
			streams = [...streams.filter((each) => !within(prefix)(each)), ...kept];
			if (next?.startsWith(prefix)) next = prefix + LAST_CHARACTER;
		}
		if (!next) break;
	}
	// Only a list without families is still sorted, and can be cut anywhere.
	if (!families.length && streams.splice(PAGE_STREAMS).length) next = streams.at(-1).stream_id;
	return { streams, next, families: families.sort() };
}

/** The prefixes that could be those of a family, the longest first. */
function candidates(streams, next) {
	const names = [...streams.filter(isShort).map(({ stream_id }) => stream_id), next ?? ""];
	return [...new Set(names.flatMap(prefixesOf))].sort((a, b) => b.length - a.length);
}

/** For "shop/order-17-a", these are "shop/" and "shop/order-". A later word with a digit is taken for the id. */
function prefixesOf(name) {
	const stem = name.replace(GENERATED_ID, "");
	const [words = ""] = stem.match(/^[\p{L}\p{N}]+[^\p{L}\p{N}](?:\p{L}*[^\p{L}\p{N}])*/u) ?? [];
	const prefixes = [...words.matchAll(/[^\p{L}\p{N}]/gu)].map(({ index, 0: end }) => words.slice(0, index) + end);
	return prefixes.length ? prefixes : (stem.match(/^\p{L}{3,}(?=\d*$)/u) ?? []);
}

const isShort = ({ version }) => version < SHORT_EVENTS;
const hasId = ({ stream_id }) => GENERATED_ID.test(stream_id);

function isFamily(prefix, members) {
	const sensors = new Set(sensorsAmong(members));
	// The topics of a home share a prefix too, but have further levels.
	const isNamedAlike = (each) => hasId(each) || !each.stream_id.includes("/", prefix.length);
	const records = members.filter((each) => isShort(each) && isNamedAlike(each) && !sensors.has(each));
	const areMany = records.length >= FAMILY_STREAMS || records.filter(hasId).length >= FAMILY_WITH_IDS;
	return areMany && records.length >= FAMILY_SHARE * members.length;
}

function sensorsAmong(members) {
	// Among many generated ids, a field's name proves nothing: a ticket is `open`, and a charge has its `energy`.
	const isCrowd = members.filter(hasId).length >= FAMILY_STREAMS;
	const looksLikeOne = ({ device, fields }) => device || fields.some(({ rank }) => rank < QUANTITY_RANK);
	const isSteady = ({ fields }) => fields.some(({ regular, interval_us }) => regular && interval_us >= STEADY_US);
	return members.filter(
		(each) =>
			each.isDescribed || isWatched(each) || isSteady(each) || (looksLikeOne(each) && !(isCrowd && hasId(each))),
	);
}

function watching() {
	const alarms = status.alarms.filter(watchesStreams);
	return alarms.map((alarm) => ({ ...alarm, ...conditionOf(alarm) }));
}

function isWatched({ stream_id, fields }) {
	const hasField = (name) => fields.some(({ field }) => sameField(name, field));
	return watching().some(({ stream, field }) => matches(stream ?? "*", stream_id) && (!field || hasField(field)));
}

/** The ids and patterns of the streams that alarms are known to watch. */
export function watchedNames() {
	const namesOf = ({ kind, stream, sensors, firing }) =>
		kind === "silent" || (stream && !isPattern(stream))
			? [stream]
			: [...Object.keys(sensors?.titles ?? {}), ...firing.map(({ subject }) => subject)];
	return [...new Set(watching().flatMap(namesOf))].sort();
}

/** The streams with a family's prefix that keep their tiles, or null if `sample` is not from a family after all. */
async function keptInFamily(prefix, sample) {
	const described = await latest({ prefix, described: true });
	const kept = new Map(described.streams.map((each) => [each.stream_id, { ...each, isDescribed: true }]));
	const members = sample.map((each) => kept.get(each.stream_id) ?? each);
	if (described.next || !isFamily(prefix, members)) return null;
	for (const each of sensorsAmong(members)) kept.set(each.stream_id, each);
	for (const name of watchedNames()) {
		if (kept.has(name) || !(name.startsWith(prefix) || isPattern(name.slice(0, prefix.length)))) continue;
		const watched = await latest({ prefix, stream_pattern: name });
		if (watched.next) return null;
		for (const each of watched.streams) kept.set(each.stream_id, each);
	}
	return [...kept.values()].filter(({ fields }) => fields.length > 0);
}
