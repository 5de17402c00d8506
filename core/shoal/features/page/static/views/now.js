// The first view: what needs attention, the dashboard, the sensors' tiles or else the store's activity, and the board.

import { hasGlobalRole, session } from "../api.js";
import { attentionList } from "../attention.js";
import { BOARD_PREFIX, boardCharts, findBoard, isReading } from "../charts/board.js";
import { Chart, keepLive } from "../charts/chart.js";
import { dashboard } from "../charts/dashboard.js";
import { watchedNames } from "../charts/families.js";
import { RANGES, rangeLinks } from "../charts/ranges.js";
import { readSensors } from "../charts/search.js";
import { fittingRange, incompleteWarning, isIndexing } from "../charts/sensors.js";
import { PHONE } from "../charts/tile.js";
import { isProminent, sensorTiles } from "../charts/tiles.js";
import { h, patch } from "../dom.js";
import { select } from "../forms.js";
import { onEvents } from "../live.js";
import { loadModule } from "../loading.js";
import { pause, repeat, sparingly, task } from "../polling.js";
import { coalesced } from "../recovery.js";
import { status } from "../status.js";
import { address, card, cards, heading, hint, link, pageLinks, row, stack, text, tokenLimit } from "../widgets.js";

const POLL_MS = 60_000; // changed descriptions do not arrive as live events

const remembered = (name) => localStorage.getItem(`${name}/${session.store}`);

function remember(name, value) {
	try {
		localStorage.setItem(`${name}/${session.store}`, value);
	} catch (error) {
		console.warn(`The browser's storage is full, so the ${name} is not remembered:`, error);
	}
}

export async function nowView(parameters, signal) {
	if (RANGES.has(parameters.range)) remember("range", parameters.range);
	const chosen = [parameters.range, remembered("range")].find((name) => RANGES.has(name));
	const page = await readSensors(parameters);
	const prominent = page.streams.filter(isProminent);
	const range = chosen ?? fittingRange(prominent.length ? prominent : (await findBoard()).boards);
	const fitsLater = !chosen && !page.streams.length && !parameters.search && !parameters.after;
	const { shared, sensors, board } = sections(RANGES.get(range), parameters, () => update(), signal);
	const [ranges, notes, paging] = [row(), stack(), stack()];
	const activity = optionalSection(async (shown) => (await loadModule("activity")).activity(shown), signal);
	const welcome = optionalSection(async (shown) => (await loadModule("welcome")).welcome(shown), signal);
	const label = "Search sensors";
	const attributes = { type: "search", "aria-label": label, placeholder: label, value: parameters.search, oninput };
	const search = h("input", attributes);

	function show(page) {
		patch(ranges, rangeLinks("now", { ...parameters, range }));
		sensors.show(page.streams, parameters.search);
		patch(notes, incompleteWarning(page.streams.find(isIndexing)));
		patch(paging, familyLinks(page), describePage(page, parameters));
		search.hidden = !page.streams.length && !page.next && !parameters.search && !parameters.after;
		return Promise.all([activity.show(search.hidden), welcome.show(search.hidden && !page.families.length)]);
	}

	// One read at a time, so that a slow response cannot replace that of a later search.
	const errors = task(signal, async () => {
		sensors.beginRead();
		const page = await readSensors(parameters);
		if (fitsLater && page.streams.length) return dispatchEvent(new Event("hashchange"));
		await show(page);
	});
	const update = errors.refresh;
	const refresh = coalesced(async () => {
		await pause(1000);
		await sparingly(update);
	});
	onEvents(signal, ({ events, gap }) => {
		sensors.add(events);
		if (gap || events.some((each) => !isReading(each))) refresh();
	});
	let watched = "";
	function unfoldWatched() {
		if (watched !== watchedNames().join()) refresh();
		watched = watchedNames().join();
	}
	status.addEventListener("alarms", unfoldWatched, { signal });
	pause(POLL_MS).then(() => repeat(signal, POLL_MS, refresh));

	function oninput({ target }) {
		Object.assign(parameters, { search: target.value.trim(), after: null });
		history.replaceState(null, "", address("now", parameters));
		update();
	}

	// The dashboard is on top, so what is on the screen is known only after it has been read.
	await Promise.all([show(page), shared.ready]);
	refresh(); // for the events between the first read and the start of the live ones
	const parts = [
		shared.errors,
		shared.element,
		errors,
		notes,
		sensors.element,
		paging,
		activity.element,
		welcome.element,
		board.element,
	];
	return h("div", { class: "stack now" }, attentionList(signal), heading("Now", search, ranges), parts);
}

/** The parts of the view that have charts. Only those on the screen are loaded and kept live, from the top. */
function sections(rangeMs, parameters, edited, signal) {
	const screen = watchScreen(() => load(), signal);
	// An open dashboard would fill the first screen of a phone.
	const section = (content) => fold("dashboard", "Dashboard", !PHONE.matches, content);
	function watchCharts(charts) {
		for (const chart of charts) screen.watch(chart.element, (shown) => shown || missEvents([chart]));
	}
	const shared = dashboard(rangeMs, section, watchCharts, signal);
	const sensors = sensorTiles({ rangeMs, screen, edited, changed: () => load() }, signal);
	const board = boardSection(rangeMs, parameters, screen, () => load(), signal);
	const load = keepLive(
		() => [...shared.charts.filter(({ element }) => screen.shows(element)), ...sensors.charts(), ...board.charts()],
		signal,
	);
	return { shared, sensors, board };
}

/** Make charts that get no more events load again when they return. */
function missEvents(charts) {
	for (const chart of charts) chart.add({ events: [], gap: true });
}

/** Tracks which elements are on the screen or near it. After a change, it calls their listeners and then `changed`. */
function watchScreen(changed, signal) {
	const [listeners, shown] = [new WeakMap(), new WeakSet()];
	function note(entries) {
		for (const { target, isIntersecting } of entries) {
			if (isIntersecting === shown.has(target)) continue;
			shown[isIntersecting ? "add" : "delete"](target);
			listeners.get(target)(isIntersecting);
		}
		changed();
	}
	const observer = new IntersectionObserver(note, { rootMargin: "0px 0px 150px" });
	signal.addEventListener("abort", () => observer.disconnect());
	function watch(element, listener) {
		listeners.set(element, listener);
		observer.observe(element);
	}
	return { watch, shows: (element) => shown.has(element) };
}

/** A section that can be closed. The browser remembers the user's choice under `name`. */
function fold(name, title, usuallyOpen, content) {
	const onclick = () => remember(name, element.open ? "closed" : "open");
	const open = remembered(name) ? remembered(name) === "open" : usuallyOpen;
	const element = h("details", { open }, h("summary", { onclick }, h("h2", {}, title)), content);
	return element;
}

function familyLinks({ families }) {
	const to = (prefix) => link("streams", { prefix }, text(`${prefix}*`));
	return families.length > 0 && card("Many short streams", row(families.map(to)));
}

function describePage({ streams, next }, parameters) {
	const { search, after } = parameters;
	const isNone = streams.every(({ hidden }) => hidden && !hasGlobalRole("admin"));
	return [
		isNone && (search || after || next) && hint(`No stream with values was found${next ? " so far" : ""}.`),
		isNone && streams.length > 0 && !search && hint("An admin has hidden these sensors. Streams lists them."),
		pageLinks("now", parameters, next, "Next page"),
		!streams.length && tokenLimit(),
	];
}

/** A section that `build` makes when it is first shown. It may hold a form, so it is never patched. */
function optionalSection(build, signal) {
	const element = stack();
	let shown = null;
	signal.addEventListener("abort", () => shown?.abort());
	async function show(isWanted) {
		if (isWanted && !shown && !signal.aborted) {
			const own = new AbortController();
			shown = own;
			const errors = task(own.signal, async () => {
				const content = await build(own.signal);
				if (!own.signal.aborted) element.replaceChildren(content);
			});
			element.replaceChildren(errors);
			await errors.refresh();
		} else if (!isWanted) {
			shown?.abort();
			shown = null;
			element.replaceChildren();
		}
	}
	return { element, show };
}

/** The board's own charts, in a section that can be closed. It calls `changed` when it has new charts. */
function boardSection(rangeMs, parameters, screen, changed, signal) {
	const [content, errors] = [stack(), task(signal, readBoard)];
	const element = fold("board", "The board", true, stack(content, errors));
	const isShown = () => element.open && screen.shows(element);
	let [charts, known] = [[], -1];
	function build({ boards, shown, readings }) {
		const remedy = "To record them, run `python -m shoal_device.agent` on the board, or start it with `make run`.";
		if (!readings.length && !hasGlobalRole("read")) return hint("This token has access to no readings of the board.");
		if (!readings.length) return card("No readings of the board yet", hint(remedy));
		charts = boardCharts(readings).map((definition) => new Chart(definition, rangeMs));
		const onchange = ({ target }) => location.assign(address("now", { ...parameters, board: target.value }));
		const options = boards.map(({ stream_id }) => [stream_id, stream_id.slice(BOARD_PREFIX.length)]);
		return stack(
			boards.length > 1 && row(select({ "aria-label": "Board", onchange }, options, shown.stream_id)),
			cards(charts.map((chart) => chart.element)),
			!Object.keys(readings[0].data?.temperatures_celsius ?? {}).length && hint("This board reports no temperature."),
		);
	}
	async function readBoard() {
		const found = await findBoard(parameters.board);
		if (found.readings.length > known) content.replaceChildren(build(found));
		known = found.readings.length;
		changed();
	}
	const update = coalesced(async () => {
		// Two readings are needed to know the interval, and so the rates.
		if (known >= 2 || !isShown()) return;
		await errors.refresh();
		await pause(1000);
	});
	onEvents(signal, ({ events, gap }) => (gap || events.some((each) => isReading(each))) && update());
	screen.watch(element, (shown) => (shown ? update() : missEvents(charts)));
	element.ontoggle = () => {
		if (!element.open) return missEvents(charts);
		update();
		changed();
	};
	return { element, charts: () => (isShown() ? charts : []) };
}
