// Loads the module and the style sheet of a view when it is first needed.

import { h } from "./dom.js";
import { loadFiles } from "./recovery.js";

const loaded = new Map();

const loadStyleSheet = (href) =>
	new Promise((onload, onerror) => document.head.append(h("link", { rel: "stylesheet", href, onload, onerror })));

/** The module views/NAME.js. If it exports `hasStyleSheet`, then views/NAME.css is loaded too. */
export async function loadModule(name) {
	async function load() {
		const module = await import(`./views/${name}.js`);
		if (module.hasStyleSheet) await loadStyleSheet(`page/views/${name}.css`);
		return module;
	}
	if (!loaded.has(name)) loaded.set(name, await loadFiles(load));
	return loaded.get(name);
}
