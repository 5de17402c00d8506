// Lists the sites that send to this store, dismisses their problems, and forgets them.

import { get, inStore, request } from "../api.js";
import { h } from "../dom.js";
import { count, number } from "../format.js";
import { confirmButton } from "../forms.js";
import { badge, button, card, finding, hint, problem, row, stack, tableRows, text, time, warning } from "../widgets.js";

const FIRST_SITES = 20;

const counted = (value) => (value === null ? "unknown" : number(value));
const COLUMNS = {
	Site: ({ name, state }) => row(text(name), state !== "sending" && badge(false, state)),
	"Last sent": ({ last_sent_at }) => (last_sent_at ? time(last_sent_at) : "never"),
	Sent: ({ sent }) => counted(sent),
	Parked: ({ parked }) => counted(parked),
	Lost: ({ lost }) => counted(lost),
	Output: ({ output }) => output && text(output),
	Token: ({ token }) => token && text(token),
};

/** End the findings of a site, or those of this store's output with that name. */
export const dismiss = (name) => request("POST", inStore("sites", name, "dismiss"));

/** A function that reads the sites and makes their card, or nothing if there are none. It never throws. */
export function siteList(isAdmin, refresh) {
	let showsAll = false;
	function toggle() {
		showsAll = !showsAll;
		refresh();
	}
	function show(listed) {
		const sites = byName(listed.sites);
		if (!sites.length) return null;
		const troubled = sites.filter(({ problems }) => problems.length).length;
		const shown = showsAll ? sites : sites.slice(0, FIRST_SITES);
		const labels = [...Object.keys(COLUMNS), ...(isAdmin ? ["Action"] : [])];
		const headings = labels.map((label) => h("th", { scope: "col" }, label));
		const bodies = shown.map((site) => siteRows(site, isAdmin && actions(site, refresh)));
		return card(
			null,
			row(h("h2", {}, "Sites"), troubled > 0 && badge(false, `${number(troubled)} with problems`)),
			hint(
				`This store gets events from ${count(sites.length, "site")}. The counts are those that each site last reported.`,
				listed.sites.some(({ prefix }) => prefix === null) && " A site with release 0.10 reports none.",
			),
			h("table", { class: "sites" }, h("thead", {}, h("tr", {}, headings)), bodies),
			sites.length > FIRST_SITES &&
				button(showsAll ? `Show only the first ${FIRST_SITES}` : `Show all ${count(sites.length, "site")}`, toggle),
		);
	}
	// A leader of release 0.10.0 lacks the route.
	const failed = (error) => error.fields.status !== 404 && card("Sites", problem(error));
	return () => get(inStore("sites")).then(show, failed);
}

/** The API lists each sender, but problems and actions belong to a name. Sites with problems come first. */
function byName(listed) {
	const sites = new Map(listed.map(({ name, problems }) => [name, { name, problems, senders: [] }]));
	for (const sender of listed) sites.get(sender.name).senders.push(sender);
	for (const { senders } of sites.values()) senders.sort((a, b) => (b.state === "sending") - (a.state === "sending"));
	return [...sites.values()].sort((a, b) => Boolean(b.problems.length) - Boolean(a.problems.length));
}

function siteRows({ senders, problems }, controls) {
	const columns = controls ? { ...COLUMNS, Action: (sender) => sender === senders[0] && controls } : COLUMNS;
	const warnings = stack(problems.map((what) => warning(finding({ what }))));
	return h(
		"tbody",
		{},
		tableRows(columns, senders),
		problems.length > 0 && h("tr", { class: "problems" }, h("td", { colspan: Object.keys(columns).length }, warnings)),
	);
}

function actions({ name, senders, problems }, refresh) {
	// Dismiss asks too, because it cannot be undone, and the next refresh may move another site under the pointer.
	const ending = [
		"The problems of ",
		text(name),
		" are no longer reported, until more goes wrong. This repairs nothing.",
	];
	const forgetting = [
		text(name),
		senders.length > 1 && `, with all its ${senders.length} rows,`,
		" leaves this list until it sends again, and another store can take its prefix. Its events and its token remain.",
	];
	return row(
		problems.length > 0 && confirmButton("Dismiss", ending, () => dismiss(name).then(refresh)),
		confirmButton("Forget", forgetting, () => request("DELETE", inStore("sites", name)).then(refresh)),
	);
}
