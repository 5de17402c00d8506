// Finds the alarms that apply to a chart or a tile.

import { conditionOf, status } from "../status.js";
import { valueText } from "./sensors.js";
import { matches, sameField } from "./series.js";

export const watchesStreams = (alarm) => ["value", "unchanged", "silent"].includes(conditionOf(alarm).kind);

/** Whether an alarm fires for a stream. */
export const isFiring = ({ stream_id }) =>
	status.alarms.some((alarm) => watchesStreams(alarm) && alarm.firing.some(({ subject }) => subject === stream_id));

/** The detectors through which an alarm for a hazard watches a stream whose `fields` lack the alarm's own. */
function detectorsFor({ field, equals }, fields = []) {
	if (equals == null || fields.some((each) => sameField(each.field, field))) return [];
	const detectors = fields.filter(({ hazard }) => hazard);
	// The node does not name the alarm's hazard, which matters if a stream detects several.
	const named = detectors.filter(({ hazard }) => (hazard === "leak" && equals === "wet") || field.includes(hazard));
	return named.length ? named : detectors;
}

/** The limits and texts that alarms watch for in `series`, and the periods in which they fired. */
export function alarmsOf(series) {
	const [limits, texts, firings] = [new Map(), [], []];
	for (const alarm of status.alarms) {
		if (!watchesStreams(alarm)) continue;
		const { name, sensors, firing, past = [] } = alarm;
		const { kind, stream, types, ...rule } = conditionOf(alarm);
		const incidents = [...past, ...firing];
		const isNamed = (id) => Object.hasOwn(sensors?.titles ?? {}, id) || incidents.some(({ subject }) => subject === id);
		for (const { query, lines, factor, states, fieldsOf } of series) {
			const isOwnField = kind === "silent" || sameField(rule.field, query.field);
			const isDetector = (id) =>
				isNamed(id) && detectorsFor(rule, fieldsOf.get(id)).some(({ field }) => sameField(field, query.field));
			// A past incident may be of a stream that only an earlier condition watched.
			const watched = lines.filter(({ stream: id }) => matches(stream ?? "*", id) && (isOwnField || isDetector(id)));
			if (!watched.length || (query.type && types?.length && !types.includes(query.type))) continue;
			for (const side of ["above", "below"])
				if (rule[side] != null && !states) limits.set(name + side, { name, side, value: rule[side] * factor });
			const { words, alarm_state } = watched[0].info ?? {};
			const value = isOwnField ? rule.equals : alarm_state;
			if (value != null) texts.push({ name, value: valueText({ value, words }) });
			for (const { subject, since, until } of incidents)
				if (watched.some((line) => line.stream === subject))
					firings.push({ name, from: Date.parse(since), until: until ? Date.parse(until) : Infinity });
		}
	}
	return { limits: [...limits.values()], texts, firings };
}
