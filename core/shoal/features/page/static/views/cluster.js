// The members of the cluster, and membership changes.

import { get, hasGlobalRole, request } from "../api.js";
import { h, patch } from "../dom.js";
import { count, number } from "../format.js";
import { confirmButton, field, labelled, openDialog, select } from "../forms.js";
import { repeat } from "../polling.js";
import { status } from "../status.js";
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
	table,
	text,
	warning,
} from "../widgets.js";

const ROLES = [
	["voter", "Voter: stores events and votes"],
	["learner", "Learner: stores events, does not vote"],
	["witness", "Witness: votes, stores no events"],
];

const change = (action, body) => request("POST", `v1/cluster/${action}`, { body });

export async function clusterView(_parameters, signal) {
	const clustered = "peer_port" in (await get("livez"));
	const content = stack();
	let leaderView = null;
	const draw = () =>
		patch(
			content,
			status.cluster
				? describe(status.cluster, leaderView, clustered)
				: hint("The state is unknown until this node responds. Every other node has this page too."),
		);
	status.addEventListener("cluster", draw, { signal });
	// Only the leader knows the progress of each member. While the leader does not respond, progress is shown as unknown.
	repeat(signal, 1000, async () => {
		leaderView = status.cluster?.leader
			? await request("GET", "v1/cluster/progress", { timeoutMs: 2000 }).catch(() => null)
			: null;
		draw();
	});
	draw();
	return [
		heading("Cluster", clustered && hasGlobalRole("admin") && button("Add a board", () => openAddDialog())),
		content,
	];
}

function describe(cluster, leaderView, clustered) {
	const lagOf = (member) => member.lag ?? leaderView?.members.find(({ id }) => id === member.id)?.lag;
	const columns = {
		Board: ({ id }) => text(id),
		Addresses: ({ addresses }) => text(addresses.join(", "), 200),
		State: ({ id, empty }) =>
			!empty ? "has other data" : hasGlobalRole("admin") ? button("Add", () => openAddDialog(id)) : "can be added",
	};
	return [
		summary(cluster, clustered),
		cards(cluster.members.map((member) => memberCard(cluster, member, lagOf(member)))),
		cluster.met.length > 0 && card("Other nodes on the network", table(columns, cluster.met)),
	];
}

function summary(cluster, clustered) {
	if (cluster.mode === "jetstream")
		return notice("This cluster runs on JetStream, so one node is enough. To add or remove a node, start or stop it.");
	if (clustered) return tolerance(cluster.quorum);
	return notice(
		"This node runs alone. Three nodes continue when one fails: the page Cluster of the manual shows how to add two.",
	);
}

function tolerance({ size, alive, margin }) {
	if (!size)
		return warning(
			"This node is not a member of a cluster yet. Start the other nodes, or add it on the page of a member.",
		);
	const needs = `Storing events needs ${count(size, "voting node")}, and ${alive} ${alive === 1 ? "responds" : "respond"}.`;
	if (margin > 0) return notice(`${count(margin, "node")} may fail. ${needs}`);
	return warning(margin === 0 ? "No further node may fail. " : `Bring ${count(-margin, "node")} back. `, needs);
}

function memberCard(cluster, member, lag) {
	const { id, url, alive, role } = member;
	return card(
		null,
		row(
			h("h2", {}, text(id), id === cluster.node_id && " (this node)"),
			badge(alive, alive ? "responds" : "unreachable"),
		),
		facts({
			Role: id === cluster.leader ? h("strong", {}, "leader") : role,
			Progress:
				lag == null ? "unknown" : lag ? `${number(lag)} log ${lag === 1 ? "entry" : "entries"} behind` : "up to date",
			Address: /^https?:\/\//.test(url) && h("a", { href: url }, text(url)),
		}),
		hasGlobalRole("admin") && cluster.members.length > 1 && row(memberActions(cluster, member)),
	);
}

function memberActions(cluster, { id, alive, role }) {
	const act = (action) => () => change(action, { node_id: id });
	const voters = cluster.members.filter((other) => other.id !== id && other.role !== "learner");
	const margin = voters.filter((other) => other.alive).length - Math.floor(voters.length / 2) - 1;
	const afterwards = margin < 0 ? "too few nodes would remain to store events" : `${count(margin, "node")} may fail`;
	return [
		cluster.mode !== "jetstream" &&
			confirmButton(
				"Remove",
				[
					text(id),
					` leaves the cluster, and can only be added again with an empty data directory. Afterwards, ${afterwards}.`,
				],
				act("leave"),
			),
		alive &&
			role === "learner" &&
			confirmButton("Make voter", [text(id), " votes from now on, and counts for the quorum."], act("promote")),
		alive &&
			id !== cluster.leader &&
			!["learner", "witness"].includes(role) &&
			confirmButton(
				"Make leader",
				[text(id), " takes over as the leader. Appends wait briefly, and none is lost."],
				act("transfer-leader"),
			),
	];
}

function openAddDialog(id) {
	const content = [
		hint(
			"The node must be empty, and have a certificate of this cluster. It gets a copy of all events before it votes.",
		),
		field("Name or peer address", "board", { required: true, value: id, placeholder: "192.168.1.23:4590" }),
		labelled("Role", select({ name: "role" }, ROLES)),
	];
	openDialog("Add a board", content, "Add", ({ board, role }) =>
		change("join", { [board.includes(":") ? "address" : "node_id"]: board.trim(), role }),
	);
}
