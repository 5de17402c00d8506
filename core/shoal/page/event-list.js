// Tables of events, newest first.

import { read } from "./api.js";
import { h, patch } from "./dom.js";
import { happenedMs } from "./fields.js";
import { count, number } from "./format.js";
import { onEvents } from "./live.js";
import { coalesced } from "./polling.js";
import { button, card, hint, link, problem, row, stack, table, tableRows, text, time } from "./widgets.js";

export const PAGE_EVENTS = 25;
const MOST_REQUESTS = 20;

export const eventLink = (event) =>
  link("event", { stream: event.stream_id, version: event.version }, text(event.event_type, 40));
export const streamLink = (id) => link("stream", { id }, text(id, 40));

export const EVENT_COLUMNS = {
  Time: (event) => time(happenedMs(event)),
  Type: eventLink,
  Stream: (event) => streamLink(event.stream_id),
  Version: (event) => number(event.version),
  Data: (event) => h("code", { class: "excerpt" }, text(JSON.stringify(event.data) ?? event.data_content_type, 200)),
};

/** Read backward until a page is full. The board ends a search early, so that may take several requests. */
async function readBackward(path, query, signal) {
  const found = { events: [], next: query.after };
  for (let requests = 0; requests < MOST_REQUESTS && !signal.aborted; requests++) {
    const page = await read(path, {
      ...query,
      after: found.next,
      direction: "backward",
      limit: PAGE_EVENTS - found.events.length,
    });
    found.events.push(...page.events);
    found.head ??= page.head;
    found.next = page.next;
    if (found.events.length === PAGE_EVENTS || found.next <= 1) break;
  }
  return found;
}

/**
 * The events that `path` gives for `query`. Without `query.after`, the table follows new events.
 * `olderLink` makes the link to the events before a position, and `empty` says what to do if there are none.
 */
export function eventList({ path, query, olderLink, empty }, signal) {
  const element = table(EVENT_COLUMNS, []);
  const [body] = element.tBodies;
  const footer = stack(hint("Searching…"));
  let [positions, head, next] = [[], null, 0];
  let paused = false;

  async function readNewest() {
    const page = await readBackward(path, query, signal);
    [positions, head, next] = [page.events.map((event) => event.position), page.head, page.next];
    patch(body, tableRows(EVENT_COLUMNS, page.events));
  }

  async function readNew() {
    const page = await read(path, { ...query, after: head, limit: PAGE_EVENTS });
    if (page.next < page.head) return readNewest();
    head = page.next;
    const events = page.events.reverse();
    positions.unshift(...events.map((event) => event.position));
    body.prepend(...tableRows(EVENT_COLUMNS, events));
    if (positions.splice(PAGE_EVENTS).length) next = positions.at(-1);
    while (body.rows.length > PAGE_EVENTS) body.deleteRow(-1);
  }

  let stale = true;
  const update = coalesced(async () => {
    try {
      const step = stale ? readNewest : readNew;
      stale = false;
      await step();
      const nothing =
        next > 1 ? `Nothing was found so far, and ${count(next - 1, "older event")} remain to be searched.` : empty;
      patch(footer, !positions.length && hint(nothing), next > 1 && olderLink(next));
    } catch (error) {
      stale = true;
      patch(footer, problem(error));
    }
    element.hidden = !positions.length;
  });

  function togglePause({ target }) {
    paused = !paused;
    target.textContent = paused ? "Resume" : "Pause";
    if (!paused) update();
  }

  element.hidden = true;
  update();
  if (query.after) return card("Older events", element, footer);
  onEvents(signal, ({ gap }) => {
    stale ||= gap;
    if (!paused) update();
  });
  return card(null, row(h("h2", {}, "Newest events"), button("Pause", togglePause)), element, footer);
}
