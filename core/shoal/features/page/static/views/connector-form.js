// The dialogs that add and edit an input or an output.

import { h } from "../dom.js";
import { checkbox, FieldError, field, folded, labelled, openDialog, select, trimmed } from "../forms.js";
import { hint } from "../widgets.js";
import {
	add,
	brokerAddress,
	change,
	hasLogin,
	loginFields,
	ownTopics,
	withLogin,
	withoutLogin,
} from "./connector-changes.js";

const MAX_GATHER_S = 60;

const TARGETS = {
	PostgreSQL: { scheme: "postgresql", example: "db.local/home", help: "The host, and a database that exists." },
	"InfluxDB 1": { scheme: "influxdb", example: "db.local/home", help: "The host and the database." },
	"InfluxDB 2 or 3": {
		scheme: "influxdb",
		example: "db.local?org=home&bucket=sensors",
		help: "The host, the organization and the bucket. Give a token and no user.",
	},
	MQTT: { scheme: "mqtt", example: "broker.local/site/{stream_id}", help: "The broker, and optionally the topic." },
	"Another shoal": {
		scheme: "shoal+https",
		example: "central.local:4589",
		help: "The node, and optionally /STORE and ?ca=FILE. Give a token and no user.",
	},
};

// Each option has a control, and a function that converts the control's value to the API's.
function textOption(label, name, help, placeholder) {
	return {
		name,
		control: (value) => field(label, name, { value, help, placeholder }),
		read: (typed) => typed.trim() || null,
	};
}

function filtersOption(label, name, help) {
	const attributes = { name, rows: 2, autocapitalize: "off", spellcheck: "false" };
	return {
		name,
		control: (value = []) => labelled(label, h("textarea", attributes, ownTopics(value).join("\n")), help),
		// Spaces are legal in a topic, so a saved one is not trimmed.
		read: (typed, saved = []) =>
			typed
				.split(/\r?\n/)
				.map((line) => (saved.includes(line) ? line : line.trim()))
				.filter(Boolean),
	};
}

const INPUT = {
	common: [
		{
			name: "discover",
			control: (value) => checkbox("Discover sensors", "discover", value),
			read: Boolean,
		},
		filtersOption(
			"Topics",
			"topics",
			"One on each line, with + and # as wildcards. Discovery finds those of Home Assistant, Zigbee2MQTT, ESPHome, Tasmota and Shelly.",
		),
	],
	more: [
		filtersOption("Excluded topics", "exclude", "One on each line."),
		{
			name: "gather_ms",
			control: (value) =>
				field("Seconds to gather messages", "gather_ms", {
					value: value ? value / 1000 : null,
					inputmode: "decimal",
					placeholder: "0",
					help: "Messages wait up to this time to share a write, which spares the card.",
				}),
			read(typed) {
				const seconds = Number(typed.replace(",", "."));
				if (seconds >= 0 && seconds <= MAX_GATHER_S) return Math.ceil(seconds * 1000 - 1e-6) || 0;
				throw new FieldError("gather_ms", `Enter a number from 0 to ${MAX_GATHER_S}.`);
			},
		},
		textOption(
			"Stream id",
			"stream_template",
			"{1}, {2} and so on are the topic's levels, and {data.id} is the message's field id. {data.values.*.id} makes one event of each item of the list values.",
			"{name}/{topic}",
		),
		textOption("Event type", "type_template", "A template like that of the stream id.", "message"),
		textOption("Time field", "time_field", "The field with the event's time, such as params.ts or values.*.t."),
		textOption("Time zone", "time_zone", "For times without a zone, such as Europe/Berlin or +01:00."),
		{
			name: "max_message_bytes",
			control: (value) =>
				field("Limit of a message in bytes", "max_message_bytes", {
					value,
					inputmode: "numeric",
					placeholder: "262144",
					help: "Larger messages are counted as lost.",
				}),
			read(typed) {
				if (/^\d{0,15}$/.test(typed.trim())) return typed.trim() ? Number(typed) : undefined;
				throw new FieldError("max_message_bytes", "Enter a whole number.");
			},
		},
	],
};

const STARTS = [
	["beginning", "The beginning"],
	["now", "Now"],
];
const OUTPUT = {
	common: [
		textOption("Streams", "stream_pattern", "A stream, or a pattern with * and ?.", "All streams"),
		{
			name: "start",
			control: (value) =>
				labelled(
					"Start from",
					select({ name: "start" }, STARTS, value),
					"From the beginning, a new destination or pattern gets all stored events. Waiting events are never skipped.",
				),
			read: String,
		},
	],
	more: [
		filtersOption("Excluded streams", "exclude", "One stream or pattern on each line."),
		textOption("Prefix", "prefix", "It is put before each stream id, to keep several sites apart."),
		{
			name: "merge",
			control: (value) => [
				checkbox("Merge with another store", "merge", value),
				hint("Only for another shoal. Use the prefix although another store has sent under it, such as a dead card."),
			],
			read: Boolean,
		},
		textOption("Table", "table", "Only for PostgreSQL.", "shoal_events"),
	],
};

const CHOOSE_START =
	"Choose where the new prefix starts. “Now” sends only the events that were not sent yet. “The beginning” sends all again, so the target has twice what it got under the former prefix.";

/** Empty the choice of the start when the prefix changes, because the saved one may send every event a second time. */
function askForStart({ prefix, start }) {
	const [savedPrefix, unchosen] = [prefix.value, h("option", { value: "" }, "Choose for the new prefix")];
	let former;
	prefix.addEventListener("input", () => {
		const isNew = trimmed(prefix) !== savedPrefix;
		if (isNew === unchosen.isConnected) return;
		if (isNew) {
			former = start.value;
			start.prepend(unchosen);
		} else unchosen.remove();
		start.value = isNew ? "" : former;
	});
}

/** The fields for the address. A new output has a choice of destinations, each with an example. */
function addressFields(kind, saved) {
	const attributes = { required: true, inputmode: "url", autocomplete: "off", value: saved && withoutLogin(saved.url) };
	if (kind === "input") {
		const help = "A host, with its port unless that is 1883. Begin with mqtts:// for TLS.";
		return field("Address", "url", { ...attributes, placeholder: "broker.local", help });
	}
	if (saved) return field("Address", "url", attributes);
	const address = field("Address", "url", { ...attributes, help: TARGETS.PostgreSQL.help });
	function explain(target) {
		const { scheme, example, help } = TARGETS[target];
		address.querySelector("input").placeholder = `${scheme}://${example}`;
		address.querySelector("small").textContent = help;
	}
	explain("PostgreSQL");
	const choices = Object.keys(TARGETS).map((label) => [label, label]);
	const onchange = ({ target }) => explain(target.value);
	return [labelled("Destination", select({ name: "target", onchange }, choices)), address];
}

/** The address with its scheme. InfluxDB and shoal show their own addresses with http, so that is accepted too. */
function addressOf(kind, { url, target }) {
	const [typed, scheme] = [url.trim(), TARGETS[target]?.scheme];
	if (kind === "input") return brokerAddress(typed);
	if (!scheme) return typed;
	if (!typed.includes("://")) return `${scheme}://${typed}`;
	if (scheme === "influxdb") return typed.replace(/^http/, scheme);
	return scheme.startsWith("shoal") ? typed.replace(/^http/, "shoal+http") : typed;
}

/** The URL to save, or null to keep the saved one. A saved login is kept only for the very same address. */
function urlOf(kind, values, saved) {
	const address = addressOf(kind, values);
	const url = withLogin(address, values);
	if (!saved || hasLogin(url) || values.forget) {
		if (saved && hasLogin(saved.url) && values.user.trim() && !values.password && !values.forget)
			throw new FieldError("password", "Type the password too, or choose to forget the saved login.");
		return url;
	}
	if (address === withoutLogin(saved.url)) return null;
	if (!hasLogin(saved.url)) return url;
	throw new FieldError(
		"password",
		"The saved login is not sent to another address. Type the login again, or choose to forget it.",
	);
}

/** Add a connector, or edit the one that the API showed as `saved`. `onSaved` gets what the API shows afterwards. */
export function openConnectorDialog(kind, saved, onSaved) {
	const { common, more } = kind === "input" ? INPUT : OUTPUT;
	const controls = (options) => options.map(({ name, control }) => control((saved ?? { discover: true })[name]));
	const keepsLogin = saved && hasLogin(saved.url);
	const content = [
		!saved &&
			field("Name", "name", {
				required: true,
				autocomplete: "off",
				help: kind === "input" && "The ids of its streams begin with this name, such as home.",
			}),
		addressFields(kind, saved),
		h(
			"div",
			{ class: "filters row" },
			loginFields(kind === "input" ? "Password" : "Password or token", keepsLogin && "Saved"),
		),
		keepsLogin && [hint("Leave both empty to keep the saved login."), checkbox("Forget the saved login", "forget")],
		controls(common),
		folded("More options", controls(more)),
	];
	async function save(values) {
		const url = urlOf(kind, values, saved);
		// A new connector starts from the API's defaults, in which discovery is off.
		const before = saved ? shown : { ...shown, discover: undefined };
		const changed = [...common, ...more].filter(({ name }) => values[name] !== before[name]);
		const changes = Object.fromEntries(changed.map(({ name, read }) => [name, read(values[name], saved?.[name])]));
		if (url) changes.url = url;
		if (saved && "prefix" in changes) {
			if (!values.start) throw new FieldError("start", CHOOSE_START);
			changes.start = values.start; // also if it equals the shown one, which someone may have changed meanwhile
		}
		if (kind === "input" && !values.discover && !values.topics.trim())
			throw new FieldError("topics", "Enter a topic, or let the input discover sensors.");
		onSaved(await (saved ? change(kind, saved.name, () => changes) : add(kind, values.name.trim(), changes)));
	}
	const dialog = openDialog(saved ? `Edit the ${kind} ${saved.name}` : `Add an ${kind}`, content, "Save", save);
	const shown = Object.fromEntries(new FormData(dialog.querySelector("form")));
	if (saved && kind === "output") askForStart(dialog.querySelector("form").elements);
}
