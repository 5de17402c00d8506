// Defines the charts for the readings of the board agent.

import { pointer } from "./fields.js";
import { bytes, number, withUnit } from "./format.js";

export const MEASURED = "board_measured";
const SUMMARISED = "board_minute_summarised";
const MOST_OF_A_KIND = 3;

const namesIn = (object) => Object.keys(object ?? {}).slice(0, MOST_OF_A_KIND);

/** The usual number of seconds between readings, which are given newest first. */
function intervalS(readings) {
  const times = readings.map(({ data }) => data?.measured_epoch_us / 1e6);
  const distances = times
    .slice(1)
    .map((time, index) => times[index] - time)
    .filter((distance) => distance > 0);
  return distances.sort((a, b) => a - b)[(distances.length - 1) >> 1] ?? 1;
}

/** Charts for the board whose latest `readings` are given. With `byMinute`, they read its summaries of each minute. */
export function boardCharts(readings, byMinute) {
  const [{ stream_id: stream, data }] = readings;
  // A summary has the last value of a reading's `field` in `last`, and its extremes in `name` with a suffix.
  function line(field, name = field, last = name) {
    if (!byMinute) return { query: { stream, type: MEASURED, field } };
    return {
      query: {
        stream: `${stream}-minutes`,
        type: SUMMARISED,
        field: last,
        min_field: `${name}_min`,
        max_field: `${name}_max`,
      },
    };
  }
  const rate = (label, name) => ({ ...line(name, name, `${name}_last`), label, factor: 1 / intervalS(readings) });
  const share = (title, field) => ({ title, lines: [line(field)], format: withUnit("%"), floor: 0 });
  const traffic = (title, ...lines) => ({ title, lines, format: (value) => `${bytes(value)}/s`, floor: 0 });
  return [
    ...namesIn(data?.temperatures_celsius).map((chip) => ({
      title: `Temperature of ${chip}`,
      lines: [line(pointer(["temperatures_celsius", chip]), pointer([`${chip}_celsius`]))],
      format: withUnit("°C"),
    })),
    share("Processor", "cpu_percent"),
    { title: "Load average", lines: [line("load_1m")], format: number, floor: 0 },
    share("Memory used", "memory_used_percent"),
    ...namesIn(data?.disks).map((mount) => share(`Disk used: ${mount}`, pointer(["disks", mount, "used_percent"]))),
    traffic("Disk traffic", rate("written", "disk_written_bytes"), rate("read", "disk_read_bytes")),
    traffic("Network", rate("in", "network_received_bytes"), rate("out", "network_sent_bytes")),
  ];
}
