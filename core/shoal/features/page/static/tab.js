// The title and icon of the browser's tab. The most urgent comes first, because a tab shows only the beginning.

import { visible } from "./format.js";

const shown = { view: document.title, firing: [], hazard: null, warning: null };

/** `change` has the title of the `view`, the names of the `firing` alarms, or the sensors' `hazard` and `warning`. */
export function showInTab(change) {
	const { view, firing, hazard, warning } = Object.assign(shown, change);
	const dangers = [hazard && visible(hazard, 80), firing.length && `Alarm firing: ${visible(firing.join(", "), 60)}`];
	const marked = dangers.filter(Boolean).map((each) => `◆ ${each}`);
	document.title = [...marked, warning && `▲ ${warning}`, view].filter(Boolean).join(" · ");
	// A pinned tab has no title.
	const icon = document.querySelector("link[rel=icon]");
	const { href } = new URL(marked.length ? "icon-firing.svg" : "icon.svg", icon.href);
	if (icon.href !== href) icon.href = href;
}
