// Signs in, and shows the view that the URL names.

import { get, hasGlobalRole, queryString, session, signOut } from "./api.js";
import { watchAttention } from "./attention.js";
import { patch } from "./dom.js";
import { select } from "./forms.js";
import { loadModule } from "./loading.js";
import { recovering } from "./recovery.js";
import { signIn } from "./sign-in.js";
import { watchStatus } from "./status.js";
import { showInTab } from "./tab.js";
import * as now from "./views/now.js"; // usually the first view
import { button, heading, hint, link, problem, stack } from "./widgets.js";

// A view is a function of the URL's parameters and a signal that is aborted when the user leaves the view.
// Each section's module exports these views with the suffix `View`.
const SECTIONS = {
	now: ["now"],
	chart: ["chart"],
	events: ["events", "event", "related"],
	streams: ["streams", "stream"],
	subscriptions: ["subscriptions", "subscription"],
	cluster: ["cluster"],
	alarms: ["alarms"],
	connectors: ["connectors"],
	retention: ["retention"],
	board: ["board"],
	tokens: ["tokens"],
};

const main = document.querySelector("main");

let visit = new AbortController();

// A witness, or a node that has not joined its cluster yet, has no readings to show.
const hasReadings = () => !hasGlobalRole("read") || session.info.stores.length > 0;

const showFailure = (error) => main.replaceChildren(stack(heading("This cannot be shown"), problem(error)));

function showView(event) {
	visit.abort();
	visit = new AbortController();
	session.view.abort();
	const [, name, query] = location.hash.match(/^#\/(\w+)(.*)/) ?? [];
	const named = Object.keys(SECTIONS).find((each) => SECTIONS[each].includes(name));
	const section = named ?? (hasReadings() ? "now" : "cluster");
	const { signal: left } = visit;
	async function render() {
		const module = section === "now" ? now : await loadModule(section);
		if (left.aborted) return;
		session.view = new AbortController();
		const parameters = Object.fromEntries(new URLSearchParams(query));
		const content = await module[`${named ? name : section}View`](parameters, session.view.signal);
		if (!left.aborted) main.replaceChildren(stack(content));
	}
	function report(error) {
		if (error) {
			session.view.abort(); // what the failed attempt has started must not run beside the next one
			showFailure(error);
		}
		showInTab({ view: `${main.querySelector("h1").textContent} · ${session.info.node.node_id} · shoal` });
		if (event) main.querySelector("h1").focus(); // so that screen readers announce the new view
	}
	for (const entry of document.querySelectorAll("header nav a")) {
		entry.ariaCurrent = entry.hash === `#/${section === "retention" ? "streams" : section}` ? "page" : null;
	}
	document.querySelector("dialog")?.close();
	main.replaceChildren(hint("Loading…"));
	recovering(left, render, report)();
}

function showHeader() {
	const { stores, node } = session.info;
	const onchange = ({ target }) => location.assign(queryString({ store: target.value }));
	document.querySelector("header nav").hidden = false;
	if (session.token && hasGlobalRole("admin"))
		document.querySelector("header nav").append(link("tokens", {}, "Tokens"));
	patch(document.querySelector("#node"), node.node_id);
	const controls = document.querySelector("#session");
	if (stores.length > 1)
		controls.append(
			select(
				{ "aria-label": "Store", onchange },
				stores.map((name) => [name, name]),
				session.store,
			),
		);
	if (session.token)
		controls.append(
			hint(`Role: ${session.access.role}`),
			button("Sign out", () => signOut()),
		);
}

async function openSession() {
	session.access = await signIn(main);
	session.info = await get("v1/info");
	const { stores } = session.info;
	session.store =
		new URLSearchParams(location.search).get("store") ?? (stores.includes("main") ? "main" : (stores[0] ?? "main"));
	showHeader();
	addEventListener("hashchange", showView);
	showView();
	watchStatus(document.querySelector("#status"));
	if (hasReadings()) watchAttention(document.querySelector("#status"));
}

recovering(null, openSession, (error) => error && showFailure(error))();
