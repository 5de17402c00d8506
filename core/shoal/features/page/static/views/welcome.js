// What the view Now shows while a store has no sensors: the ways to get some that this user's role allows.

import { get, hasGlobalRole, hasRole, inStore, session } from "../api.js";
import { patch } from "../dom.js";
import { count } from "../format.js";
import { field, folded, form, openWhenReady } from "../forms.js";
import { loadModule } from "../loading.js";
import { repeat, task } from "../polling.js";
import { badge, block, button, card, cards, hint, link, notice, row, stack, text } from "../widgets.js";
import { add, brokerAddress, loginFields, withLogin } from "./connector-changes.js";
import { connectorProblems, discovered } from "./connector-problems.js";

const INPUT_NAME = "home";
const POLL_MS = 1500;

/** An element that keeps itself up to date until `signal` is aborted. It holds a form: never patch it. */
export function welcome(signal) {
	const others = hasRole("append") ? "" : " An admin can connect an MQTT broker, or give you a token that may append.";
	return stack(
		card("No sensors yet", hint(`A stream appears here as soon as its events have numbers or states.${others}`)),
		cards(hasGlobalRole("read") && brokerCard(signal), hasRole("append") && appendCard()),
	);
}

function brokerCard(signal) {
	const progress = stack();
	const isAdmin = hasGlobalRole("admin");
	const errors = task(signal, async () => {
		const { inputs } = await get(inStore("inputs"));
		patch(progress, inputs.map(describe));
		element.hidden = !isAdmin && !inputs.length;
		if (connect) connect.hidden = inputs.length > 0;
		if (inputs.length) connect?.reset();
	});
	const { refresh } = errors;
	const edit = (input) =>
		openWhenReady("Edit the input", async () => {
			const { openConnectorDialog } = await loadModule("connector-form");
			return () => openConnectorDialog("input", input, refresh);
		});
	function describe(input) {
		const { state } = input.status;
		// An error that is over would only confuse a newcomer.
		const status = state === "failing" ? input.status : { ...input.status, last_error: null };
		const onclick = () => edit(input);
		return stack(
			row(text(input.url, 200), badge(state !== "failing", state)),
			outlook(input),
			connectorProblems("input", { ...input, status }, isAdmin && refresh),
			row(isAdmin && button("Edit", onclick), link("connectors", {}, "All inputs and outputs")),
		);
	}
	const connect = isAdmin ? brokerForm(refresh) : null;
	const element = card(isAdmin ? "Connect an MQTT broker" : "MQTT broker", connect, progress, errors);
	progress.role = "status";
	element.hidden = !isAdmin;
	repeat(signal, POLL_MS, refresh);
	return element;
}

function brokerForm(onSaved) {
	async function connect(values) {
		const url = withLogin(brokerAddress(values.url.trim()), values);
		await add("input", INPUT_NAME, { url, discover: true });
		await onSaved();
	}
	const help = "shoal finds the sensors of Home Assistant, Zigbee2MQTT, ESPHome, Tasmota and Shelly.";
	const address = { required: true, inputmode: "url", autocomplete: "off", placeholder: "broker.local", help };
	const content = [field("Address of the broker", "url", address), folded("Login", loginFields("Password"))];
	return form(content, "Connect", connect);
}

/** What the input is doing, and why there is no tile yet. */
function outlook({ status }) {
	if (status.state === "starting") return notice("Connecting…");
	if (status.state === "failing") return hint("The input is saved, and the node keeps trying.");
	if (status.transferred)
		return notice(
			`Stored ${count(status.transferred, "message")}. If no tile appears, they have no numbers or states: see `,
			link("events", {}, "Events"),
			".",
		);
	const { discovery } = status;
	if (discovery && !discovery.settled) return notice("Connected. Looking for sensors…");
	if (discovery && !discovery.topics) return notice("Connected. Waiting for sensors…");
	return [
		notice("Connected. ", discovery && `Found ${discovered(discovery)}. `, "Waiting for the first reading…"),
		hint(
			"Some sensors report only every few minutes. If none arrives, check the input's topics, and that the broker lets this user read them.",
		),
	];
}

function appendCard() {
	const isHttps = location.protocol === "https:";
	return card(
		"Append a reading",
		hint("Paste this into a terminal. Any program can send the same request."),
		block(appendCommand(isHttps)),
		session.token && hint("It asks for your token, unless `SHOAL_TOKEN` is set."),
		isHttps &&
			hint(
				"For a service, first run `export SHOAL_CA_FILE=/etc/shoal/https-ca.pem`. With `shoal ca`, run `export SHOAL_CA_FILE=shoal-ca/ca.pem`.",
			),
	);
}

/** A command for bash and zsh. It leaves the token out, which would otherwise be on the screen and in the history. */
function appendCommand(isHttps) {
	const stream = (session.access.streams[0] ?? "*").replaceAll("*", "kitchen").replaceAll("?", "1");
	const url = new URL(inStore("streams", stream), location.href);
	const lines = [
		session.token && `[ "$SHOAL_TOKEN" ] || { printf 'Token: '; read -rs SHOAL_TOKEN; } &&`,
		`curl '${url.origin}${url.pathname.replaceAll("'", "%27")}'`,
		session.token && '  -H "Authorization: Bearer $SHOAL_TOKEN"',
		isHttps && `  \${SHOAL_CA_FILE:+--cacert} \${SHOAL_CA_FILE:+"$SHOAL_CA_FILE"}`,
		"  -H 'Content-Type: application/json'",
		`  -d '[{"event_type": "reading", "data": {"temperature": 21.5}}]'`,
	];
	return lines.filter(Boolean).join(" \\\n");
}
