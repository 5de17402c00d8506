// The live charts.

import { inStore, mayEverywhere, read, session } from "../api.js";
import { boardCharts, MEASURED } from "../board-charts.js";
import { Chart } from "../chart.js";
import { h, patch } from "../dom.js";
import { happenedMs } from "../fields.js";
import { select } from "../forms.js";
import { onEvents } from "../live.js";
import { pinButton, pinnedCharts } from "../pins.js";
import { coalesced, repeat } from "../polling.js";
import { status } from "../status.js";
import { address, card, cards, heading, hint, link, stack } from "../widgets.js";

// Any token that may append can choose the type of a reading, but only to the streams that it was given.
const BOARD_PREFIX = "board-";

const RANGE_MINUTES = new Map([
  ["1 min", 1],
  ["10 min", 10],
  ["Hour", 60],
  ["Day", 1440],
  ["Week", 10_080],
  ["Month", 43_200],
]);

export async function nowView(parameters, signal) {
  const { boards, readings } = await findReadings(parameters.board);
  const range = RANGE_MINUTES.has(parameters.range) ? parameters.range : defaultRange(readings);
  const minutes = RANGE_MINUTES.get(range);
  const [grid, notes] = [cards(), stack()];
  let charts = [];

  // Charts load one at a time, so that the node has time for appends and reads.
  const load = coalesced(async () => {
    for (const chart of charts) if (chart.stale && !signal.aborted) await chart.load();
  });

  function build() {
    const definitions = [...pinnedCharts(build), ...(readings.length ? boardCharts(readings, minutes > 60) : [])];
    charts = definitions.map((definition) => new Chart(definition, minutes * 60_000));
    for (const chart of charts) chart.add({ events: readings, gap: false });
    grid.replaceChildren(...charts.map((chart) => chart.element));
    patch(notes, explainMissing(readings));
    load();
  }

  onEvents(signal, ({ events, gap }) => {
    // Two readings are needed to know the interval, and so the rates.
    const board = readings[0]?.stream_id ?? parameters.board;
    const isShown = (id) => (board ? id === board : id.startsWith(BOARD_PREFIX));
    const reading =
      readings.length < 2 && events.findLast((event) => event.event_type === MEASURED && isShown(event.stream_id));
    if (reading) {
      readings.unshift(reading);
      build();
    }
    for (const chart of charts) chart.add({ events, gap });
  });

  // Long ranges cost the node more, so they are read again less often.
  repeat(signal, Math.min(minutes, 30) * 1000, load);
  repeat(signal, 1000, () => {
    for (const chart of charts) chart.draw();
  });
  status.addEventListener("clock", build, { signal });
  build();
  return [
    heading("Now", controls({ ...parameters, range }, boards, readings[0]?.stream_id), pinButton(build)),
    grid,
    notes,
  ];
}

/** The streams of all boards, and the latest readings of the one to show. */
async function findReadings(wanted) {
  const latest = async (stream_pattern) =>
    (await read(inStore("events"), { types: MEASURED, stream_pattern, direction: "backward", limit: 30 })).events;
  // A token for some streams is refused a pattern that reaches beyond its own.
  const allBoards = mayEverywhere("read") ? `${BOARD_PREFIX}*` : undefined;
  const [found, { streams }] = await Promise.all([
    latest(wanted ?? allBoards),
    read(inStore("streams"), { prefix: BOARD_PREFIX, limit: 100 }),
  ]);
  const recent = found.filter((event) => wanted || event.stream_id.startsWith(BOARD_PREFIX));
  const summarised = streams.flatMap(({ stream_id }) => stream_id.match(/^.+(?=-minutes$)/) ?? []);
  const active = recent.map((event) => event.stream_id);
  const board = active.find((id) => id === `board-${session.info.node.node_id}`) ?? active[0];
  return {
    boards: [...new Set([...active, ...summarised])].sort(),
    readings: recent.filter((event) => event.stream_id === board),
  };
}

/** A minute would be almost empty on a board that measures rarely. */
function defaultRange([last, , earlier]) {
  return earlier && happenedMs(last) - happenedMs(earlier) > 20_000 ? "Hour" : "1 min";
}

function controls(parameters, boards, board) {
  const onchange = ({ target }) => location.assign(address("now", { ...parameters, board: target.value }));
  const rangeLink = (range) =>
    h(
      "a",
      { href: address("now", { ...parameters, range }), "aria-current": range === parameters.range && "true" },
      range,
    );
  return [
    boards.length > 1 &&
      select(
        { "aria-label": "Board", onchange },
        boards.map((id) => [id, id]),
        board,
      ),
    h("nav", { "aria-label": "Time range" }, [...RANGE_MINUTES.keys()].map(rangeLink)),
  ];
}

function explainMissing([reading]) {
  if (reading)
    return !Object.keys(reading.data?.temperatures_celsius ?? {}).length && hint("This board reports no temperature.");
  return card(
    "No readings of the board yet",
    hint("To record them, run `python -m shoal_device.agent` on the board, or start it with `make run`."),
    hint("To chart your own data, open one of your ", link("events", {}, "events"), " and pin a chart."),
  );
}
