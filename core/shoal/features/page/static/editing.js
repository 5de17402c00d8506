// Opens the editor of a stream's description, whose script is loaded only then.

import { openWhenReady } from "./forms.js";
import { loadModule } from "./loading.js";

export const EDITOR_TITLE = "How to show this stream";

export const editStream = (id, onSaved) =>
	openWhenReady(EDITOR_TITLE, async () => (await loadModule("describe")).prepareEditor(id, onSaved));
