// Loads the module and the style sheet of a section when it is first opened.

import { Problem } from "./api.js";
import { h } from "./dom.js";

const TIMEOUT_MS = 10_000;

export class NeedsReload extends Error {}

/** The digest of the files that the node serves now, or undefined if it does not respond. */
async function servedDigest() {
	const options = { method: "HEAD", cache: "no-store", signal: AbortSignal.timeout(TIMEOUT_MS) };
	const response = await fetch("page/main.js", options).catch(() => undefined);
	return response?.status < 500 ? response.headers.get("Shoal-Page-Digest") : undefined;
}

const ownDigest = servedDigest();
const loaded = new Map();

async function checkNode() {
	const [own, served] = await Promise.all([ownDigest, servedDigest()]);
	if (served === undefined)
		throw new Problem({ code: "unreachable", detail: "The node does not respond. This view opens when it is back." });
	if (own !== undefined && served !== own)
		throw new NeedsReload("The node was updated since this page was opened. Reload the page to go on.");
}

const loadStyleSheet = (href) =>
	new Promise((onload, onerror) => document.head.append(h("link", { rel: "stylesheet", href, onload, onerror })));

/** The module views/SECTION.js. If it exports `hasStyleSheet`, then views/SECTION.css is loaded too. */
export async function loadSection(section) {
	if (loaded.has(section)) return loaded.get(section);
	// Browsers remember a failed import until a reload, so ask the node first. Now came with the page.
	if (section !== "now") await checkNode();
	try {
		const module = await import(`./views/${section}.js`);
		if (module.hasStyleSheet) await loadStyleSheet(`page/views/${section}.css`);
		loaded.set(section, module);
		return module;
	} catch (cause) {
		throw new NeedsReload("A part of the page could not be loaded. Reload it when the node responds.", { cause });
	}
}
