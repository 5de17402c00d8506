// Arranges the tiles of streams in groups, and folds away the streams that are hidden or have only diagnostics.

import { hasGlobalRole } from "../api.js";
import { h, patch } from "../dom.js";
import { count, visible } from "../format.js";
import { repeat } from "../polling.js";
import { status } from "../status.js";
import { isFiring } from "./alarms.js";
import { noteLatest } from "./readings.js";
import { matches } from "./series.js";
import { arrange, PHONE, Tile, wholeWords } from "./tile.js";

const TILE_REM = 17;
const TICK_MS = 10_000;
const KEPT_EVENTS = 5000;

const { compare } = new Intl.Collator(undefined, { numeric: true });
const hasOnlyDiagnostics = ({ fields }) => fields.length > 0 && fields.every(({ diagnostic }) => diagnostic);
export const isProminent = (stream) => !stream.hidden && (!hasOnlyDiagnostics(stream) || isFiring(stream));

/** Pairs of a group's name and its streams. The name is "" for those without a group. */
function grouped(streams) {
	const sizes = new Map();
	for (const { group } of streams) sizes.set(group, (sizes.get(group) ?? 0) + 1);
	const groups = new Map();
	for (const stream of streams) {
		// A heading above a single tile of the same name would only repeat it.
		const name = sizes.get(stream.group) === 1 && stream.group === stream.title ? "" : (stream.group ?? "");
		if (!groups.has(name)) groups.set(name, []);
		groups.get(name).push(stream);
	}
	// The streams of a device stay together, with the most important one first.
	const device = (stream) => stream.device ?? stream.title;
	const rank = ({ fields }) => fields[0]?.rank ?? 0;
	for (const members of groups.values())
		members.sort((a, b) => compare(device(a), device(b)) || rank(a) - rank(b) || compare(a.title, b.title));
	// Rooms come first. Devices without a room come last, as they often have only a serial number for a name.
	const order = ([name, members]) => (!name ? 1 : members.every((each) => each.device === name) ? 2 : 0);
	return [...groups].sort((a, b) => order(a) - order(b) || compare(a[0], b[0]));
}

/** A grid in which each group is a block of tiles, so that small groups share a row. */
function tileGrid(tileOf) {
	const element = h("div", { class: "tiles" });
	let groups = new Map();

	function newGroup() {
		const heading = h("h2");
		return { heading, element: h("div", { class: "group", role: "group" }, heading) };
	}
	function show(streams) {
		const [before, all] = [groups, grouped(streams)];
		groups = new Map();
		for (const [name, members] of all) {
			const group = { ...(before.get(name) ?? newGroup()), tiles: members.map(tileOf) };
			const title = name || (all.length > 1 ? "Other sensors" : "Sensors");
			patch(group.heading, wholeWords(title));
			group.element.ariaLabel = visible(title, 80);
			group.element.classList.toggle("untitled", !name && all.length === 1);
			group.element.classList.toggle("single", members.length === 1);
			for (const tile of group.tiles) {
				tile.group = members.length === 1 && !tile.stream.title.includes(name) && name;
				tile.heading = members.length > 1 && name;
				tile.draw();
			}
			arrange(group.element, [group.heading, ...group.tiles.map((tile) => tile.element)]);
			groups.set(name, group);
		}
		arrange(
			element,
			[...groups.values()].map((group) => group.element),
		);
	}
	/** A row of tiles takes five rows of the grid: for a group's heading, and the titles, values, remarks and charts. */
	function place(columns) {
		element.style.setProperty("--columns", columns);
		for (const [name, group] of groups) {
			const rows = Math.ceil(group.tiles.length / columns);
			const width = rows <= (name ? 2 : 1) ? Math.ceil(group.tiles.length / rows) : columns;
			group.element.style.gridArea = `span ${5 * rows} / span ${width}`;
			for (const [index, tile] of group.tiles.entries())
				tile.element.style.gridRow = `${5 * Math.floor(index / width) + 2} / span 4`;
		}
	}
	return { element, show, place, tiles: () => [...groups.values()].flatMap(({ tiles }) => tiles) };
}

/** A closed section of tiles. They are made only while it is open. */
function foldedGrid(title, tileOf, toggled) {
	const [grid, summary] = [tileGrid(tileOf), h("summary")];
	const element = h("details", { ontoggle: toggled }, summary, grid.element);
	function show(streams) {
		element.hidden = !streams.length;
		patch(summary, `${title}: ${count(streams.length, "stream")}`);
		grid.show(element.open ? streams : []);
	}
	return { ...grid, element, show };
}

/** The tiles of the view Now. `context` is that of a Tile. */
export function sensorTiles(context, signal) {
	const tiles = new Map();
	let [streams, search, duringRead] = [[], "", []];
	const tileOf = (stream) => {
		if (!tiles.has(stream.stream_id)) tiles.set(stream.stream_id, new Tile(context));
		const fits = (each) => (each.includes("*") ? matches(each, stream.stream_id) : each === stream.stream_id);
		const isCutOff = status.cutOff.some(fits);
		return Object.assign(tiles.get(stream.stream_id), { stream, isCutOff });
	};
	const grids = [tileGrid(tileOf), foldedGrid("Only diagnostics", tileOf, draw), foldedGrid("Hidden", tileOf, draw)];
	const [main, diagnostics, hidden] = grids;
	const element = h("div", { class: "stack sensors" }, main.element, diagnostics.element, hidden.element);

	function place() {
		const rem = Number.parseFloat(getComputedStyle(document.documentElement).fontSize);
		const columns = Math.max(1, Math.floor(document.querySelector("main").clientWidth / (TILE_REM * rem)));
		for (const grid of grids) grid.place(columns);
	}
	function draw() {
		const focused = document.activeElement;
		const folded = streams.filter((each) => !each.hidden && !isProminent(each));
		main.show(streams.filter(isProminent));
		diagnostics.show(folded);
		hidden.show(streams.filter((each) => each.hidden && hasGlobalRole("admin")));
		place();
		for (const [id, tile] of tiles) if (!element.contains(tile.element)) tiles.delete(id);
		// A tile that has moved, after an edit for example, has lost the focus.
		if (focused !== document.activeElement && element.contains(focused)) focused.focus({ preventScroll: true });
		context.changed();
	}
	function apply(events) {
		const changed = new Set();
		for (const event of events) {
			const tile = tiles.get(event.stream_id);
			tile?.add(event);
			if (tile) changed.add(tile);
		}
		for (const tile of changed) tile.draw();
	}
	function show(read, searched = "") {
		// A search whose results are all folded away would seem to have found nothing.
		if (searched && searched !== search && !read.some(isProminent))
			diagnostics.element.open = hidden.element.open = true;
		[streams, search] = [read, searched];
		noteLatest(read);
		draw();
		apply(duringRead); // the response may be older than these
	}
	function add(events) {
		duringRead = [...duringRead, ...events].slice(-KEPT_EVENTS);
		apply(events);
	}

	addEventListener("resize", place, { signal });
	for (const news of ["alarms", "cutOff"]) status.addEventListener(news, draw, { signal });
	PHONE.addEventListener("change", draw, { signal });
	repeat(signal, TICK_MS, () => {
		for (const tile of tiles.values()) if (context.screen.shows(tile.element)) tile.draw();
	});
	const charts = () => grids.flatMap((grid) => grid.tiles()).flatMap((tile) => tile.charts);
	return { element, show, add, charts, beginRead: () => (duringRead = []) };
}
