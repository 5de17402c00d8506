// The dialog that appends an event manually.

import { get, hasRole, inStore, request } from "../api.js";
import { h } from "../dom.js";
import { field, labelled, openDialog, trimmed } from "../forms.js";
import { region } from "../polling.js";
import { address, button, notice } from "../widgets.js";

const NO_STREAM = -1;

// Only the node appends to its system streams.
export const appendButton = (stream) =>
	hasRole("append") && !stream?.startsWith("$") && button("Append an event", () => openAppendDialog(stream));

function openAppendDialog(stream = "") {
	// The id stays the same for each attempt, so an append whose response was lost is not stored twice.
	const id = [...crypto.getRandomValues(new Uint8Array(16))].map((byte) => byte.toString(16).padStart(2, "0")).join("");
	let seen = {};
	const check = region(async () => {
		if (!stream) return notice("Name a stream to see its version.");
		seen = { stream, version: await versionOf(stream) };
		const state = seen.version === NO_STREAM ? "does not exist" : `is at version ${seen.version}`;
		return notice(`Version check: the stream ${state}. The event is stored only if that is still so.`);
	});
	check.role = "status";
	check.refresh();

	function oninput({ target }) {
		stream = trimmed(target);
		check.refresh();
	}

	async function append(values) {
		if (seen.stream !== stream) seen = { stream, version: await versionOf(stream) };
		const options = { query: { expected_version: values.unchecked ? null : seen.version }, body: encode(values, id) };
		try {
			const { version } = await request("POST", inStore("streams", stream), options);
			location.assign(address("event", { stream, version }));
		} catch (error) {
			if (error.fields?.code !== "wrong-expected-version") throw error;
			await check.refresh();
			throw new Error(
				"The stream has changed meanwhile, so nothing was stored. Append again if your event still applies.",
			);
		}
	}

	const content = [
		field("Stream", "stream", { required: true, value: stream, oninput }),
		field("Event type", "type", { required: true }),
		labelled(
			"Data (JSON)",
			h("textarea", { name: "data", rows: 4, spellcheck: "false", placeholder: '{"celsius": 21.5}' }),
		),
		labelled("Metadata (JSON)", h("textarea", { name: "metadata", rows: 1, spellcheck: "false" })),
		field("Tags", "tags", { help: "Separate them with commas." }),
		check,
		h("label", { class: "row" }, h("input", { type: "checkbox", name: "unchecked" }), "Append at any version"),
	];
	openDialog("Append an event", content, "Append", append);
}

async function versionOf(stream) {
	const [first] = (await get(inStore("streams"), { prefix: stream, limit: 1 })).streams;
	return first?.stream_id === stream ? first.version : NO_STREAM;
}

/** Data and metadata are sent as they were typed, because decoding them would round long numbers. */
function encode({ type, data, metadata, tags }, id) {
	const rest = {
		event_type: type,
		event_id: id,
		tags: tags
			.split(",")
			.map((tag) => tag.trim())
			.filter(Boolean),
	};
	return `[{"data":${validJson("data", data)},"metadata":${validJson("metadata", metadata)},${JSON.stringify(rest).slice(1)}]`;
}

function validJson(what, typed) {
	const text = typed.trim() || "{}";
	try {
		JSON.parse(text);
	} catch (error) {
		throw new Error(`The ${what} is not valid JSON: ${error.message}`);
	}
	return text;
}
