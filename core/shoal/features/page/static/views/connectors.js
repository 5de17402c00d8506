// Shows, tests and removes inputs and outputs.

import { get, hasGlobalRole, inStore, request } from "../api.js";
import { h, patch } from "../dom.js";
import { number } from "../format.js";
import { confirmButton } from "../forms.js";
import { polled } from "../polling.js";
import { badge, card, cards, facts, heading, hint, notice, row, stack, text, time, warning } from "../widgets.js";

export function connectorsView(_parameters, signal) {
	if (!hasGlobalRole("read"))
		return [heading("Connectors"), notice("To see inputs and outputs, sign in with a token for all streams.")];
	const results = h("div", { class: "stack", role: "status" });
	const list = polled(signal, 2000, async () => {
		const [{ inputs }, { outputs }] = await Promise.all([get(inStore("inputs")), get(inStore("outputs"))]);
		const show = (kind) => (each) =>
			connectorCard(kind, each, hasGlobalRole("admin") && actions(kind, each.name, results, list.refresh));
		if (inputs.length || outputs.length) return cards(inputs.map(show("input")), outputs.map(show("output")));
		return card(
			"No inputs or outputs yet",
			hint(
				"`shoal input set` stores the messages of an MQTT broker. `shoal output set` sends events to PostgreSQL, InfluxDB, MQTT or another shoal.",
			),
		);
	});
	return [heading("Connectors"), results, list];
}

function connectorCard(kind, { name, url, topics, stream_pattern, status }, controls) {
	const { state, last_error, last_error_at, last_success_at } = status;
	const ofKind =
		kind === "input"
			? { From: text(url, 200), Topics: text(topics.join(" "), 300), Skipped: number(status.skipped) }
			: {
					To: text(url, 200),
					Streams: text(stream_pattern ?? "all"),
					Lag: status.lag === null ? "unknown" : number(status.lag),
					Parked: number(status.parked),
				};
	const error = last_error && [text(last_error, 500), h("br"), time(last_error_at)];
	return card(
		null,
		row(h("h2", {}, text(name)), kind, badge(state !== "failing", state)),
		facts({
			...ofKind,
			Lost: number(status.lost),
			Rate: `${number(status.rate_per_s)} events/s`,
			"Last success": last_success_at ? time(last_success_at) : "none yet",
		}),
		stack(
			error && (state === "failing" ? warning(error) : notice("Last error: ", error)),
			status.refusals.map(({ subject, reason }) =>
				warning(kind === "input" ? "Problem with " : "Parked: ", text(subject, 200), ": ", text(reason, 300)),
			),
			(status.warnings ?? []).map((each) => warning(text(each, 500))),
		),
		controls,
	);
}

function actions(kind, name, results, refresh) {
	async function test() {
		const { target, error } = await request("POST", inStore(`${kind}s`, name, "test"), { timeoutMs: 30_000 });
		patch(results, error ? warning(text(target), ": ", text(error, 500)) : notice(text(target), " can be reached."));
	}
	return row(
		confirmButton("Test", ["The node connects to the other side of ", text(name), ", and transfers nothing."], test),
		confirmButton("Remove", [text(name), " is deleted with its progress. Transferred events remain."], () =>
			request("DELETE", inStore(`${kind}s`, name), { timeoutMs: 30_000 }).then(refresh),
		),
	);
}
