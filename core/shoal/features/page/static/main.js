// Signs in, and shows the view that the URL names.

import { get, hasGlobalRole, queryString, session, signOut } from "./api.js";
import { patch } from "./dom.js";
import { select } from "./forms.js";
import { loadSection, NeedsReload } from "./loading.js";
import { pause } from "./polling.js";
import { watchStatus } from "./status.js";
import "./views/now.js"; // usually the first view
import { signIn } from "./sign-in.js";
import { showInTab } from "./tab.js";
import { button, heading, hint, link, problem, stack } from "./widgets.js";

const RETRY_MS = 2000;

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

/** Return the result of `attempt`, or undefined after a permanent error. Every error is shown. */
async function withRetries(attempt, signal) {
	while (!signal.aborted) {
		try {
			return await attempt();
		} catch (error) {
			const reload = error instanceof NeedsReload && button("Reload", () => location.reload());
			if (!signal.aborted) main.replaceChildren(stack(heading("This cannot be shown"), problem(error), reload));
			if (!error.retryable) return;
			await pause(RETRY_MS);
		}
	}
}

async function showView(event) {
	session.view.abort();
	session.view = new AbortController();
	const { signal } = session.view;
	const [, name, query] = location.hash.match(/^#\/(\w+)(.*)/) ?? [];
	const named = Object.keys(SECTIONS).find((each) => SECTIONS[each].includes(name));
	// A witness, or a node that has not joined its cluster yet, has no readings to show.
	const section = named ?? (hasGlobalRole("read") && !session.info.stores.length ? "cluster" : "now");
	async function render() {
		const view = (await loadSection(section))[`${named ? name : section}View`];
		return !signal.aborted && view(Object.fromEntries(new URLSearchParams(query)), signal);
	}
	for (const entry of document.querySelectorAll("header nav a")) {
		entry.ariaCurrent = entry.hash === `#/${section === "retention" ? "streams" : section}` ? "page" : null;
	}
	document.querySelector("dialog")?.close();
	main.replaceChildren(hint("Loading…"));
	const content = await withRetries(render, signal);
	if (signal.aborted) return;
	if (content) main.replaceChildren(stack(content));
	showInTab({ view: `${main.querySelector("h1").textContent} · ${session.info.node.node_id} · shoal` });
	if (event) main.querySelector("h1").focus(); // so that screen readers announce the new view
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
	return session;
}

if (await withRetries(openSession, session.view.signal)) {
	showHeader();
	addEventListener("hashchange", showView);
	showView();
	watchStatus(document.querySelector("#status"));
}
