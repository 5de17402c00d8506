// Lists, creates and revokes access tokens.

import { get, hasGlobalRole, request } from "../api.js";
import { h } from "../dom.js";
import { confirmButton, field, labelled, openDialog, select } from "../forms.js";
import { polled } from "../polling.js";
import { button, card, heading, notice, stack, table, text, time, warning } from "../widgets.js";

const ROLES = [
	["read", "read: see events and charts"],
	["consume", "consume: also take the events of subscriptions"],
	["append", "append: also store events"],
	["admin", "admin: everything"],
];

const label = ({ id, name }) => (name ? `${name} (${id})` : id);

export function tokensView(_parameters, signal) {
	if (!hasGlobalRole("admin"))
		return [heading("Tokens"), notice("To see or create tokens, sign in with an admin's token for all streams.")];
	const outcome = h("div", { role: "status" });
	async function show(...content) {
		outcome.replaceChildren(stack(content));
		outcome.scrollIntoView({ block: "nearest" });
		await list.refresh();
	}
	async function create({ name, role, streams }) {
		const patterns = streams.split("\n").map((each) => each.trim());
		await show(
			created(await request("POST", "v1/tokens", { body: { name, role, streams: patterns.filter(Boolean) } })),
		);
	}
	const revoke = async ({ id }) => show(revoked(await request("DELETE", `v1/tokens/${encodeURIComponent(id)}`)));
	const list = polled(signal, 5000, async () => tokenTable((await get("v1/tokens")).tokens, revoke));
	const ask = button("Create a token", () => openDialog("Create a token", tokenFields(), "Create", create));
	return [heading("Tokens", ask), outcome, card(null, list)];
}

function tokenTable(tokens, revoke) {
	const creator = (id) => label(tokens.find((each) => each.id === id) ?? { id, name: "a revoked token" });
	const columns = {
		Token: (token) => text(label(token)),
		Role: ({ role }) => role,
		Streams: ({ streams }) => text(streams.join(", ") || "all"),
		Created: ({ created_us }) => (created_us ? time(created_us / 1000) : "–"),
		"Created by": ({ created_by }) => (created_by ? text(creator(created_by)) : "–"),
		Action: (token) =>
			confirmButton("Revoke", ["Whoever uses ", text(label(token)), " is shut out. This cannot be undone."], () =>
				revoke(token),
			),
	};
	return table(columns, tokens);
}

const tokenFields = () => [
	field("Name", "name", { help: "Who or what will use it, such as: kitchen tablet." }),
	labelled("Role", select({ name: "role" }, ROLES, "read")),
	labelled(
		"Streams",
		h("textarea", { name: "streams", rows: 2, autocapitalize: "off", spellcheck: "false" }),
		"One pattern on each line, such as kitchen-*. Leave it empty for all streams.",
	),
];

const created = (token) => [
	card(
		["Created ", text(label(token))],
		field("New token", "token", {
			value: token.token,
			readonly: true,
			onfocus: ({ target }) => target.select(),
			help: "Copy it now. It is shown only this once.",
		}),
	),
	token.waits_for.length > 0 && warning("These nodes do not accept it yet: ", text(token.waits_for.join(", "))),
];

const revoked = (token) => [
	notice("Revoked ", text(label(token)), "."),
	token.made.length > 0 &&
		warning("It created these tokens, which are still valid: ", text(token.made.map(label).join(", "), 5000)),
	token.waits_for.length > 0 && warning("These nodes may still accept it: ", text(token.waits_for.join(", "))),
];
