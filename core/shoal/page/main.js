// Signs in, and shows the view that the address names.

import { get, mayEverywhere, queryString, session, signOut } from "./api.js";
import { patch } from "./dom.js";
import { select } from "./forms.js";
import { pause } from "./polling.js";
import { watchStatus } from "./status.js";
import { alarmsView } from "./views/alarms.js";
import { boardView } from "./views/board.js";
import { clusterView } from "./views/cluster.js";
import { eventView, relatedView } from "./views/event.js";
import { eventsView } from "./views/events.js";
import { nowView } from "./views/now.js";
import { signIn } from "./views/sign-in.js";
import { streamsView, streamView } from "./views/streams.js";
import { subscriptionsView, subscriptionView } from "./views/subscriptions.js";
import { button, heading, hint, problem, stack } from "./widgets.js";

const RETRY_MS = 2000;

// A view takes the parameters of the address and a signal that is aborted when it is left, and returns its content.
// The views are grouped by the entry of the navigation that they belong to.
const SECTIONS = {
  now: { now: nowView },
  events: { events: eventsView, event: eventView, related: relatedView },
  streams: { streams: streamsView, stream: streamView },
  subscriptions: { subscriptions: subscriptionsView, subscription: subscriptionView },
  cluster: { cluster: clusterView },
  alarms: { alarms: alarmsView },
  board: { board: boardView },
};

const main = document.querySelector("main");

/** The result of `attempt`. Errors are shown, and those that may pass lead to another attempt. Otherwise undefined. */
async function persistently(attempt, signal) {
  while (!signal.aborted) {
    try {
      return await attempt();
    } catch (error) {
      if (!signal.aborted) main.replaceChildren(stack(heading("This cannot be shown"), problem(error)));
      if (!error.temporary) return;
      await pause(RETRY_MS);
    }
  }
}

async function showView(event) {
  session.view.abort();
  session.view = new AbortController();
  const { signal } = session.view;
  const [, name, query] = location.hash.match(/^#\/(\w+)(.*)/) ?? [];
  const named = Object.keys(SECTIONS).find((each) => Object.hasOwn(SECTIONS[each], name));
  // A witness, or a board that has not joined its cluster yet, has no readings to show.
  const section = named ?? (mayEverywhere("read") && !session.info.stores.length ? "cluster" : "now");
  const view = SECTIONS[section][named ? name : section];
  for (const entry of document.querySelectorAll("header nav a")) {
    entry.ariaCurrent = entry.hash === `#/${section}` ? "page" : null;
  }
  document.querySelector("dialog")?.close();
  main.replaceChildren(hint("Loading…"));
  const content = await persistently(() => view(Object.fromEntries(new URLSearchParams(query)), signal), signal);
  if (signal.aborted) return;
  if (content) main.replaceChildren(stack(content));
  document.title = `${main.querySelector("h1").textContent} · ${session.info.node.node_id} · shoal`;
  if (event) main.querySelector("h1").focus(); // so that screen readers announce the new view
}

function showHeader() {
  const { stores, node } = session.info;
  const onchange = ({ target }) => location.assign(queryString({ store: target.value }));
  document.querySelector("header nav").hidden = false;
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

if (await persistently(openSession, session.view.signal)) {
  showHeader();
  addEventListener("hashchange", showView);
  showView();
  watchStatus(document.querySelector("#status"));
}
