// Shows, adds, edits, tests and removes inputs and outputs, and lists the sites that send to this store.

import { get, hasGlobalRole, inStore, request } from "../api.js";
import { h, patch } from "../dom.js";
import { duration, number } from "../format.js";
import { confirmButton } from "../forms.js";
import { polled } from "../polling.js";
import {
	badge,
	button,
	card,
	cards,
	facts,
	heading,
	hint,
	notice,
	row,
	stack,
	text,
	time,
	warning,
	whole,
} from "../widgets.js";
import { ownTopics, SLOW } from "./connector-changes.js";
import { openConnectorDialog } from "./connector-form.js";
import { connectorProblems, discovered } from "./connector-problems.js";
import { dismiss, siteList } from "./sites.js";

export const hasStyleSheet = true;

/** An output reads its events through a hidden subscription, whose name has this prefix. */
const OUTPUT_PREFIX = "$output:";

export function connectorsView(_parameters, signal) {
	if (!hasGlobalRole("read"))
		return [heading("Connectors"), notice("To see inputs, outputs and sites, sign in with a token for all streams.")];
	const isAdmin = hasGlobalRole("admin");
	const results = testResults(() => list.refresh());
	const sites = siteList(isAdmin, () => list.refresh());
	const list = polled(signal, 2000, () => Promise.all([connectors(), sites()]));
	async function connectors() {
		const [{ inputs }, { outputs }] = await Promise.all([get(inStore("inputs")), get(inStore("outputs"))]);
		const show = (kind) => (each) => connectorCard(kind, each, isAdmin ? results : null);
		if (inputs.length || outputs.length) return cards(inputs.map(show("input")), outputs.map(show("output")));
		return card(
			"No inputs or outputs yet",
			hint(
				"An input stores the messages of an MQTT broker. An output sends events to PostgreSQL, InfluxDB, MQTT or another shoal.",
				!isAdmin && " An admin can add them.",
			),
		);
	}
	const adding = (kind) => button(`Add an ${kind}`, () => openConnectorDialog(kind, null, results.onSaved(kind)));
	return [heading("Connectors", isAdmin && row(adding("input"), adding("output"))), results.element, list];
}

/** Shows the outcome of the latest action. As on the command line, a connector is tested when it has been saved. */
function testResults(refresh) {
	const element = h("div", { class: "stack", role: "status" });
	let latest = 0;
	async function test(kind, name, saved) {
		const turn = ++latest;
		patch(element, saved?.(), notice("Testing ", text(name), "…"));
		element.scrollIntoView({ block: "nearest" });
		const failed = saved ? " is saved and keeps trying, but does not work yet: " : " does not work: ";
		const outcome = await request("POST", inStore(`${kind}s`, name, "test"), SLOW).then(
			({ target, error }) =>
				error
					? warning(text(name), failed, text(target, 200), ": ", whole(error))
					: notice(text(target, 200), " can be reached."),
			(error) => warning(text(name), " could not be tested: ", whole(error.message)),
		);
		if (turn === latest) patch(element, saved?.(), outcome);
	}
	const onSaved =
		(kind) =>
		({ name, status }) => {
			refresh();
			const saved = () => notice("Saved ", text(name), ". ", status.last_change && whole(status.last_change));
			test(kind, name, saved);
		};
	function clear() {
		latest++;
		patch(element);
		return refresh();
	}
	return { element, test, onSaved, clear };
}

/** `results` is null for a user who may only look. */
function connectorCard(kind, connector, results) {
	const { name, url, exclude = [], discover, stream_pattern, prefix, merge, retention_hold_max_ms, status } = connector;
	const topics = ownTopics(connector.topics ?? []);
	const excluded = exclude.length > 0 && text(exclude.join(" "), 300);
	// Only these targets say which events they already had.
	const skips = /^(shoal|postgres)/.test(url);
	const ofKind =
		kind === "input"
			? {
					From: text(url, 200),
					Discovery: discover && (status.discovery?.settled ? discovered(status.discovery) : "on"),
					Topics: topics.length > 0 && text(topics.join(" "), 300),
					Excluded: excluded,
					Skipped: number(status.skipped),
				}
			: {
					To: text(url, 200),
					Streams: text(stream_pattern ?? "all"),
					Excluded: excluded,
					Prefix: prefix ? text(prefix) : null,
					Merges: merge && "with another store's streams",
					"Holds events": retention_hold_max_ms && `for at most ${duration(retention_hold_max_ms / 1000)}`,
					Lag: status.lag === null ? "unknown" : number(status.lag),
					Stored: skips && `${number(status.transferred)} since it last started`,
					Skipped: skips && `${number(status.skipped)} that the target already had`,
					Parked: number(status.parked),
				};
	return card(
		null,
		row(h("h2", {}, text(name)), kind, badge(status.state !== "failing", status.state)),
		facts({
			...ofKind,
			Protocol: status.protocol && text(status.protocol),
			Lost: number(status.lost),
			Rate: `${number(status.rate_per_s)} events/s`,
			"Last success": status.last_success_at ? time(status.last_success_at) : "none yet",
		}),
		stack(connectorProblems(kind, connector, results?.onSaved(kind))),
		results && actions(kind, connector, results),
	);
}

function actions(kind, connector, results) {
	const { name, status } = connector;
	const parked = (action) => () =>
		request("POST", inStore("subscriptions", OUTPUT_PREFIX + name, "parked", action)).then(results.clear);
	return row(
		button("Edit", () => openConnectorDialog(kind, connector, results.onSaved(kind))),
		button("Test", () => results.test(kind, name)),
		confirmButton("Remove", [text(name), " is deleted with its progress. Transferred events remain."], () =>
			request("DELETE", inStore(`${kind}s`, name), SLOW).then(results.clear),
		),
		status.is_behind &&
			confirmButton("Dismiss", "The warning ends. This does not bring back the events that this store lacks.", () =>
				dismiss(name).then(results.clear),
			),
		status.parked > 0 && [
			confirmButton("Send parked events again", "Those that are refused again are parked again.", parked("replay")),
			confirmButton("Give up parked events", "They are never sent, but stay in the store.", parked("skip")),
		],
	);
}
