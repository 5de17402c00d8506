// The title and icon of the browser's tab. Firing alarms come first, because a tab shows only the beginning.

import { visible } from "./format.js";

const shown = { view: document.title, firing: [] };

/** `change` has the title of the `view`, or the names of the `firing` alarms. */
export function showInTab(change) {
	const { view, firing } = Object.assign(shown, change);
	document.title = firing.length ? `◆ Alarm firing: ${visible(firing.join(", "), 60)} · ${view}` : view;
	// A pinned tab has no title.
	const icon = document.querySelector("link[rel=icon]");
	const { href } = new URL(firing.length ? "icon-firing.svg" : "icon.svg", icon.href);
	if (icon.href !== href) icon.href = href;
}
