// The title of the browser's tab. Firing alarms come first, because a tab shows only the beginning.

import { visible } from "./format.js";

const shown = { view: document.title, firing: [] };

/** `change` has the title of the `view`, or the names of the `firing` alarms. */
export function showInTab(change) {
	const { view, firing } = Object.assign(shown, change);
	document.title = firing.length ? `◆ Alarm firing: ${visible(firing.join(", "), 60)} · ${view}` : view;
}
