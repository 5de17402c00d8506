// Exports the data of charts as CSV.

import { day, timeOfDay } from "../format.js";
import { button, download } from "../widgets.js";

const VALUES = ["min", "max", "mean", "last", "count"];

// This is the rule of `escape_formulas` in the node's `shoal.base.text`. The apostrophe is also needed inside a cell,
// because a spreadsheet may split even a quoted cell at a semicolon, tab or line break.
const BEFORE_FORMULA = /(?:^|(?<=[;\t\r\n]))(?=[ "']*[=+\-@\uff1d\uff0b\uff0d\uff20])|^(?=[\t\r])/g;
const NUMBER = /^[+-]?\p{Nd}+([.,]\p{Nd}+)*$/u;

/** Escapes `text` so that no spreadsheet treats it as a formula. */
export const escapeFormulas = (text) => (NUMBER.test(text) ? text : text.replace(BEFORE_FORMULA, "'"));

const cell = (value) => (typeof value === "string" ? `"${escapeFormulas(value).replaceAll('"', '""')}"` : value);

/** Whether a chart failed, is still loading, leaves out streams, or may lack lost events. */
const isPartial = ({ error, lost, series }) =>
	error || lost || series.some(({ response }) => !response.interval_us || response.next || response.damaged);

export function csvButton(charts) {
	return button("Download CSV", () => {
		const hasGaps = charts().some((chart) => chart.lost);
		const hasBars = charts().some((chart) => chart.period);
		const all = charts().flatMap((chart) => chart.series);
		const hasLines = all.some(({ period, states }) => !period && !states);
		const hasZone = all.some(({ zoned }) => zoned);
		const hasResets = all.some(({ lines }) => lines.some(({ points }) => points.some(({ reset }) => reset)));
		const columns = [...VALUES, hasBars && "increase", hasLines && "time_mean"].filter(Boolean);
		const rows = [
			[
				"stream_id",
				"field",
				"time",
				...columns,
				hasGaps && "lost",
				hasResets && "reset",
				hasZone && "local_time",
			].filter(Boolean),
		];
		for (const chart of charts())
			for (const { query, lines, states, response } of chart.series)
				for (const line of lines.filter((each) => !chart.hidden.has(each.label)))
					for (const point of line.points.filter(({ ms }) => ms >= chart.shownFrom)) {
						const values = columns.map((key) => (states && key === "mean" ? null : cell(point[key])));
						if (hasGaps) values.push(response.lost ?? 0);
						if (hasResets) values.push(point.reset);
						const start = new Date(point.start);
						if (hasZone) values.push(`${day(start)} ${timeOfDay(start)}`);
						rows.push([cell(line.stream), cell(query.field), start.toISOString(), ...values]);
					}
		const sampled = charts().some((chart) => chart.sampled);
		const suffix = charts().some(isPartial) ? "-partial" : sampled ? "-sample" : "";
		// Without the byte-order mark, Excel does not read the file as UTF-8.
		download(`\ufeff${rows.join("\r\n")}\r\n`, `shoal${suffix}.csv`);
	});
}
