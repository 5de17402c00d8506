// Finds the readings of the board agent, and defines their charts.

import { inStore, read, session } from "../api.js";
import { pointer } from "../fields.js";

export const BOARD_PREFIX = "board-";
const MEASURED = "board_measured";
const SUMMARISED = "board_minute_summarised";
const MAX_PER_KIND = 3;

/** Whether the agent appended an event. The stream is checked too, because any token can use these types. */
export const isReading = ({ stream_id, event_type }, types = [MEASURED, SUMMARISED]) =>
	stream_id.startsWith(BOARD_PREFIX) && types.includes(event_type);

/** Like isReading, for a stream from /v1/latest. */
export const isAgentStream = ({ stream_id, fields }, types) =>
	fields.some(({ type }) => isReading({ stream_id, event_type: type }, types));

/** The streams of all boards, and the one to show with its latest readings. This node's board is preferred. */
export async function findBoard(wanted) {
	const { streams } = await read(inStore("latest"), { prefix: BOARD_PREFIX, limit: 200 });
	const boards = streams.filter((each) => isAgentStream(each, [MEASURED]));
	const named = (id) => boards.find(({ stream_id }) => stream_id === id);
	const shown = named(wanted) ?? named(BOARD_PREFIX + session.info.node.node_id) ?? boards[0];
	const page = shown && (await read(inStore("streams", shown.stream_id), { direction: "backward", limit: 16 }));
	return { boards, shown, readings: page?.events.filter((event) => event.event_type === MEASURED) ?? [] };
}

const namesIn = (object) => Object.keys(object ?? {}).slice(0, MAX_PER_KIND);

/** The median interval of `readings`, which are sorted newest first. */
function intervalS(readings) {
	const times = readings.map(({ data }) => data?.measured_epoch_us / 1e6);
	const distances = times
		.slice(1)
		.map((time, index) => times[index] - time)
		.filter((distance) => distance > 0);
	return distances.sort((a, b) => a - b)[(distances.length - 1) >> 1] ?? 1;
}

/** Charts for the board whose latest `readings` are given. Long ranges read its summaries of each minute. */
export function boardCharts(readings) {
	const [{ stream_id: stream, data }] = readings;
	// A summary has the last value of a reading's `field` in `last`, and its extremes in `name` with a suffix.
	function line(field, name = field, last = name) {
		return {
			query: { stream, type: MEASURED, field },
			coarse: {
				stream: `${stream}-minutes`,
				type: SUMMARISED,
				field: last,
				min_field: `${name}_min`,
				max_field: `${name}_max`,
			},
		};
	}
	const rate = (label, name) => ({ ...line(name, name, `${name}_last`), label, factor: 1 / intervalS(readings) });
	const share = (title, field) => ({ title, lines: [line(field)], unit: "%", floor: 0 });
	const traffic = (title, ...lines) => ({ title, lines, unit: "B/s", floor: 0 });
	return [
		...namesIn(data?.temperatures_celsius).map((chip) => ({
			title: `Temperature of ${chip}`,
			lines: [line(pointer(["temperatures_celsius", chip]), pointer([`${chip}_celsius`]))],
			unit: "°C",
		})),
		share("Processor", "cpu_percent"),
		{ title: "Load average", lines: [line("load_1m")], floor: 0 },
		share("Memory used", "memory_used_percent"),
		...namesIn(data?.disks).map((mount) => share(`Disk used: ${mount}`, pointer(["disks", mount, "used_percent"]))),
		traffic("Disk traffic", rate("written", "disk_written_bytes"), rate("read", "disk_read_bytes")),
		traffic("Network", rate("in", "network_received_bytes"), rate("out", "network_sent_bytes")),
	];
}
