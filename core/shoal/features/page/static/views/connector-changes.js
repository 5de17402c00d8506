// Saves inputs and outputs, and builds their URLs from an address and a login.

import { inStore, request } from "../api.js";
import { FieldError, field } from "../forms.js";

const MASK = "***@";
const CREDENTIALS = /^([^/]*:\/\/)([^/?]*@)/;
/** The node may wait for the other system. */
export const SLOW = { timeoutMs: 30_000 };

/** A leader of release 0.10.0 lists an input that has only discovered topics with a placeholder. */
export const ownTopics = (topics) => topics.filter((each) => each !== "$discover");
export const hasLogin = (url) => CREDENTIALS.test(url);
export const withoutLogin = (url) => url.replace(CREDENTIALS, "$1");

/** Browsers must not fill in what they saved for this page, which is a token of the node. */
export function loginFields(secretLabel, placeholder) {
	return [
		field("User", "user", { autocomplete: "off", placeholder }),
		field(secretLabel, "password", { type: "password", autocomplete: "new-password", placeholder }),
	];
}

/** A broker's URL, from a URL or from a host with an optional port. */
export function brokerAddress(typed) {
	if (typed.includes("://")) return typed;
	if (/^[\da-f]*(:[\da-f]*){2,}$/i.test(typed)) return `mqtt://[${typed}]`;
	return `${typed.endsWith(":8883") ? "mqtts" : "mqtt"}://${typed}`;
}

/** The URL with the login that was typed. Throws FieldError. */
export function withLogin(address, { user, password }) {
	const [, , inAddress] = address.match(CREDENTIALS) ?? [];
	if (inAddress?.endsWith(MASK))
		throw new FieldError("url", "*** only stands for a secret. Leave it out, and type the login into its fields.");
	if (!user.trim() && !password) return address;
	if (inAddress) throw new FieldError("url", "Give the login either in the address or in its fields, not in both.");
	if (!user.trim() && /^(mqtt|postgres)/i.test(address)) throw new FieldError("user", "Enter the user too.");
	const login = [user.trim(), password].filter(Boolean).map(encodeURIComponent).join(":");
	return address.replace("://", `://${login}@`);
}

/** Create a connector, unless the name is taken. Throws FieldError and Problem. */
export async function add(kind, name, definition) {
	// A browser would resolve these names as parts of the path.
	if (/^\.{0,2}$/.test(name)) throw new FieldError("name", "Enter a name that begins with a letter.");
	const existing = (await request("GET", inStore(`${kind}s`)))[`${kind}s`];
	if (existing.some((each) => each.name === name))
		throw new FieldError("name", `There is already an ${kind} with this name. Choose another name, or edit that one.`);
	return put(kind, name, definition);
}

/**
 * Change the fields that `changesTo` returns for the newest definition. The others stay as they are, also if this
 * page does not know them, or someone else has changed them since the form was opened.
 */
export async function change(kind, name, changesTo) {
	const { status: _, ...newest } = await request("GET", inStore(`${kind}s`, name)).catch((error) => {
		if (error.fields?.code !== "not-found") throw error;
		throw new Error(`This ${kind} has been removed meanwhile. Add it again if you need it.`);
	});
	newest.topics &&= ownTopics(newest.topics);
	return put(kind, name, { ...newest, ...changesTo(newest) });
}

async function put(kind, name, body) {
	try {
		return await request("PUT", inStore(`${kind}s`, name), { body, ...SLOW });
	} catch (error) {
		const [place] = error.fields?.pointer?.match(/\w+/) ?? [];
		if (place === "url" && body.url.includes(`://${MASK}`))
			throw new FieldError("password", "The node does not have the login, which backups omit. Type it again.");
		throw place ? new FieldError(place, error.message) : error;
	}
}
