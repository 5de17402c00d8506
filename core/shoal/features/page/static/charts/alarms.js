// Finds the alarms that apply to a chart or a tile.

import { status } from "../status.js";
import { valueText } from "./sensors.js";
import { matches, sameField } from "./series.js";

export function watchesStreams({ condition, problem }) {
	return !problem && ["value", "silent"].includes(condition.kind);
}

/** Whether an alarm fires for a stream. */
export const isFiring = ({ stream_id }) =>
	status.alarms.some((alarm) => watchesStreams(alarm) && alarm.firing.some(({ subject }) => subject === stream_id));

/** The limits and texts that alarms watch for in `series`, and the periods in which they fired. */
export function alarmsOf(series) {
	const [limits, texts, firings] = [new Map(), [], []];
	for (const { name, condition, full_condition, problem, firing, past = [] } of status.alarms) {
		const { kind, stream, types, field, ...rule } = problem ?? full_condition ?? condition;
		for (const { query, lines, factor, states } of series) {
			const watched = lines.map((line) => line.stream).filter((id) => matches(stream ?? "*", id));
			if (!watched.length || (query.type && types?.length && !types.includes(query.type))) continue;
			if (kind === "value" ? !sameField(field, query.field) : kind !== "silent") continue;
			for (const side of ["above", "below"])
				if (rule[side] != null && !states) limits.set(name + side, { name, side, value: rule[side] * factor });
			if (rule.equals != null)
				texts.push({ name, value: valueText({ value: rule.equals, words: lines[0].info?.words }) });
			for (const { subject, since, until } of [...past, ...firing])
				if (watched.includes(subject))
					firings.push({ name, from: Date.parse(since), until: until ? Date.parse(until) : Infinity });
		}
	}
	return { limits: [...limits.values()], texts, firings };
}
