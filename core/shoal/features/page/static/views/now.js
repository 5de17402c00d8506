// The first view: the dashboard, a card for each stream that has values, and the board's own readings.

import { getLocal, inStore, session } from "../api.js";
import { BOARD_PREFIX, boardCharts, findBoard, isAgentStream, isReading } from "../charts/board.js";
import { Chart, keepLive } from "../charts/chart.js";
import { dashboard } from "../charts/dashboard.js";
import { RANGES, rangeLinks } from "../charts/ranges.js";
import {
	fieldCharts,
	fittingRange,
	incompleteWarning,
	latestValue,
	lateWarning,
	moreFields,
} from "../charts/sensors.js";
import { h, patch } from "../dom.js";
import { select } from "../forms.js";
import { onEvents } from "../live.js";
import { coalesced, pause } from "../polling.js";
import { address, card, cards, heading, hint, link, problem, row, stack, text } from "../widgets.js";

const PAGE_STREAMS = 12;
const MAX_REQUESTS = 10;
const CARD_CHARTS = 4;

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
	const range = chosen ?? fittingRange(page.streams.length ? page.streams : (await findBoard()).boards);
	const rangeMs = RANGES.get(range);
	const fitsLater = !chosen && !page.streams.length && !parameters.search && !parameters.after;
	const shared = dashboard(rangeMs, () => load(), signal);
	const sensors = sensorCards(rangeMs);
	const board = boardSection(rangeMs, parameters, () => load());
	const load = keepLive(() => [...shared.charts, ...sensors.charts(), ...board.charts()], signal);
	const [ranges, errors, paging] = [row(), stack(), stack()];

	function show(page) {
		patch(ranges, rangeLinks("now", { ...parameters, range }));
		sensors.show(page.streams);
		patch(paging, describePage(page, parameters));
	}

	// One read at a time, so that a slow response cannot replace that of a later search.
	const update = coalesced(async () => {
		if (signal.aborted) return;
		try {
			const page = await readSensors(parameters);
			if (fitsLater && page.streams.length) return dispatchEvent(new Event("hashchange"));
			show(page);
			await board.update();
			patch(errors);
			load();
		} catch (error) {
			patch(errors, problem(error));
			if (error.retryable) refresh();
		}
	});
	// On a busy store, the pauses limit these reads to about 10 % of the time.
	const refresh = coalesced(async () => {
		await pause(1000);
		const startedMs = performance.now();
		await update();
		await pause(Math.min(10 * (performance.now() - startedMs), 10_000));
	});
	onEvents(
		signal,
		({ events, gap }) => (gap || board.isLoading() || events.some((each) => !isReading(each))) && refresh(),
	);

	function oninput({ target }) {
		Object.assign(parameters, { search: target.value.trim(), after: null });
		history.replaceState(null, "", address("now", parameters));
		update();
	}

	show(page);
	load().then(update); // the board's section is last, so it waits for the sensors' charts
	const label = "Search streams";
	const search = { type: "search", "aria-label": label, placeholder: label, value: parameters.search, oninput };
	return [heading("Now", h("input", search), ranges), shared.element, errors, sensors.element, paging, board.element];
}

/** A page of the streams with values. The node limits each scan, so this may take several requests. */
async function readSensors({ search, after: next }) {
	const streams = [];
	for (let requests = 0; requests < MAX_REQUESTS && streams.length < PAGE_STREAMS; requests++) {
		const query = { search, after: next, with_values: true, limit: requests ? 100 : PAGE_STREAMS + 4 };
		const page = await getLocal(inStore("latest"), query);
		streams.push(...page.streams.filter((each) => !isAgentStream(each)));
		next = page.next;
		if (!next) break;
	}
	if (streams.splice(PAGE_STREAMS).length) next = streams.at(-1).stream_id;
	return { streams, next };
}

/** A card for each stream. Cards are reused, so that they keep their focus and their charts are not loaded again. */
function sensorCards(rangeMs) {
	const element = h("div", { class: "sensors" });
	let known = new Map();
	function newCard(id, definitions) {
		const charts = definitions.map((definition) => new Chart({ ...definition, small: true }, rangeMs));
		const others = stack();
		const element = card(link("stream", { id }, text(id, 60)), cards(charts.map((chart) => chart.element)), others);
		element.style.setProperty("--charts", charts.length);
		return { element, charts, others };
	}
	function cardOf(stream) {
		const others = fieldCharts(stream);
		const charted = others.splice(0, CARD_CHARTS);
		const key = JSON.stringify([stream.stream_id, charted.map(({ title }) => title).sort()]);
		const sensor = known.get(key) ?? newCard(stream.stream_id, charted);
		const values = others.map((each) => latestValue(each, stream));
		const more = moreFields(stream) && link("stream", { id: stream.stream_id }, moreFields(stream));
		patch(sensor.others, values.length > 0 && row(values, more), lateWarning(stream), incompleteWarning(stream));
		return [key, sensor];
	}
	function show(streams) {
		const before = known;
		known = new Map(streams.map(cardOf));
		for (const [key, sensor] of before) if (!known.has(key)) sensor.element.remove();
		for (const [index, sensor] of [...known.values()].entries())
			if (!sensor.element.parentNode) element.insertBefore(sensor.element, element.children[index]);
	}
	return { element, show, charts: () => [...known.values()].flatMap(({ charts }) => charts) };
}

function describePage({ streams, next }, parameters) {
	const { search, after } = parameters;
	const to = (label, after) => link("now", { ...parameters, after }, label);
	const none =
		search || after || next
			? hint(`No stream with values was found${next ? " so far" : ""}.`)
			: card("No sensors yet", hint("A stream appears here as soon as its events have numbers or states."));
	return [!streams.length && none, (after || next) && row(after && to("First page"), next && to("Next page", next))];
}

/** The board's own charts, in a section that can be closed. It calls `load` when it is opened. */
function boardSection(rangeMs, parameters, load) {
	const content = stack(hint("Loading…"));
	let [charts, known] = [[], -1];
	function ontoggle() {
		remember("board", element.open ? "open" : "closed");
		if (element.open) load();
		else for (const chart of charts) chart.add({ events: [], gap: true }); // they get no events from now on
	}
	const summary = h("summary", {}, h("h2", {}, "The board"));
	const element = h("details", { open: remembered("board") !== "closed", ontoggle }, summary, content);
	function build({ boards, shown, readings }) {
		const remedy = "To record them, run `python -m shoal_device.agent` on the board, or start it with `make run`.";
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
	// Two readings are needed to know the interval, and so the rates.
	const isLoading = () => known < 2;
	async function update() {
		if (!isLoading()) return;
		const found = await findBoard(parameters.board);
		if (found.readings.length > known) content.replaceChildren(build(found));
		known = found.readings.length;
	}
	return { element, isLoading, update, charts: () => (element.open ? charts : []) };
}
