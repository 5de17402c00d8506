// Draws the causes and effects of an event as a tree of linked boxes.

import { inStore, read } from "./api.js";
import { h } from "./dom.js";
import { region } from "./polling.js";
import { badge, card, hint, link, text, warning } from "./widgets.js";

const SHOWN_EVENTS = 200;

/** A card with the graph of `event`. It is empty if that has neither a cause nor effects. */
export async function causationCard(event) {
	const element = region(() => graphCard(event));
	await element.refresh();
	return element;
}

async function graphCard(event) {
	const path = inStore("events", event.event_id, "graph");
	const graph = await read(path, { stream: event.stream_id, limit: SHOWN_EVENTS });
	if (graph.edges.length === 0 && !graph.truncated && graph.missing_cause === null) return null;
	return card(
		"Causes and effects",
		graph.cycle && warning("The causes form a cycle, which was not followed."),
		graph.truncated && hint("The graph is too large, so some events are not shown. `shoal trace` shows more."),
		graph.missing_cause !== null && hint("No readable event has the id of the cause ", text(graph.missing_cause), "."),
		h("div", { class: "causation" }, tree(graph, event.position)),
	);
}

function tree({ nodes, edges }, current) {
	const events = new Map(nodes.map((node) => [node.position, node]));
	const causes = new Map(edges.map((edge) => [edge.effect_position, edge.cause_position]));
	const drawn = new Set();

	// A single effect is not indented, so that a long chain fits a narrow screen.
	function branch(position) {
		if (drawn.has(position)) return h("div", { class: "box" }, "Back to ", text(events.get(position).event_type));
		drawn.add(position);
		const effects = edges.filter((edge) => edge.cause_position === position).map((edge) => edge.effect_position);
		const below = effects.map(branch);
		return [
			box(events.get(position), position === current),
			below.length === 1 && [h("div", { class: "arrow", role: "img", "aria-label": "caused" }), below],
			below.length > 1 &&
				h(
					"ul",
					{ "aria-label": "Effects" },
					below.map((each) => h("li", {}, each)),
				),
		];
	}

	let root = current;
	for (const seen = new Set(); causes.has(root) && !seen.has(root); root = causes.get(root)) seen.add(root);
	return branch(root);
}

function box({ stream_id, version, event_type, ambiguous }, isCurrent) {
	return h(
		"div",
		{ class: "box", "aria-current": isCurrent && "true" },
		link("event", { stream: stream_id, version }, text(event_type)),
		h("span", { class: "muted" }, text(stream_id), `@${version}`),
		ambiguous && badge(false, "ambiguous"),
	);
}
