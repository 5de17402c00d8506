// Calls the HTTP API with this tab's token.

const ROLES = ["read", "consume", "append", "admin"];
const TIMEOUT_MS = 60_000;
/** The key of a token that outlasts its tab. Behind a proxy, several nodes may share an origin. */
export const REMEMBERED = `token ${location.pathname}`;

/** `access` and `info` are the responses of /v1/access and /v1/info. `view` is aborted when the view changes. */
export const session = {
	token: sessionStorage.getItem("token") ?? localStorage.getItem(REMEMBERED),
	store: null,
	access: null,
	info: null,
	view: new AbortController(),
};

export const hasRole = (role) => ROLES.indexOf(session.access.role) >= ROLES.indexOf(role);
export const hasGlobalRole = (role) => hasRole(role) && session.access.streams.length === 0;
export const authorization = () => (session.token ? { Authorization: `Bearer ${session.token}` } : {});

/** A path in the selected store. Paths are relative, so that the page works below a proxy's prefix. */
export const inStore = (...segments) => `v1/stores/${[session.store, ...segments].map(encodeURIComponent).join("/")}`;

/** An error with the fields of a problem document. */
export class Problem extends Error {
	constructor(fields) {
		super(fields.detail[0].toUpperCase() + fields.detail.slice(1));
		this.fields = fields;
		this.retryable = ["unreachable", "internal-error"].includes(fields.code) || fields.retryable;
	}
}

/** A query string without the parameters that have no value. */
export function queryString(parameters = {}) {
	const given = Object.entries(parameters).filter(([, value]) => value != null && value !== "");
	return given.map(([name, value], index) => `${index ? "&" : "?"}${name}=${encodeURIComponent(value)}`).join("");
}

/** Return the decoded response. `body` is an object or JSON text. Throws Problem. */
export async function request(method, path, { query, body, reviver, signal, timeoutMs = TIMEOUT_MS } = {}) {
	const call = new AbortController();
	const abort = () => call.abort();
	const timer = setTimeout(abort, timeoutMs);
	signal?.addEventListener("abort", abort);
	let response, text;
	try {
		response = await fetch(path + queryString(query), {
			method,
			headers: { ...authorization(), ...(body && { "Content-Type": "application/json" }) },
			body: typeof body === "object" ? JSON.stringify(body) : body,
			cache: "no-store",
			signal: call.signal,
		});
		text = await response.text();
	} catch {
		const caveat = method === "GET" ? "" : " It may have made the change nevertheless.";
		throw new Problem({ code: "unreachable", detail: `The node does not respond.${caveat}` });
	} finally {
		clearTimeout(timer);
		signal?.removeEventListener("abort", abort);
	}
	// A hotspot or a proxy may respond with a page of its own.
	if (response.ok && !response.headers.get("Content-Type")?.startsWith("text/html"))
		return text ? JSON.parse(text, reviver) : null;
	if (response.status === 401 && session.access)
		signOut("The node no longer accepts this session. Enter a valid token.");
	if (response.headers.get("Content-Type") === "application/problem+json") throw new Problem(JSON.parse(text));
	throw new Problem({ code: "unreachable", detail: `A proxy responded with the status ${response.status}.` });
}

/** A GET request that is cancelled when the user leaves the view, to free the connection. */
export const get = (path, query, reviver) => request("GET", path, { query, reviver, signal: session.view.signal });

/** Read this node's own copy of the data, which also works without a quorum. */
export const getLocal = (path, query, reviver) => get(path, { ...query, consistency: "local" }, reviver);
export const read = (path, query) => getLocal(path, query, keepDigits);

/** Keeps numbers that a double would round as raw JSON, if the browser supports that. */
function keepDigits(_key, value, context) {
	const rounded = typeof value === "number" && context?.source.length > 15 && context.source !== String(value);
	return rounded ? JSON.rawJSON(context.source) : value;
}

export function forgetToken() {
	sessionStorage.removeItem("token");
	if (localStorage.getItem(REMEMBERED) === session.token) localStorage.removeItem(REMEMBERED);
}

/** Forget the token and everything that was read with it. The sign-in form shows `reason`. */
export function signOut(reason = "") {
	forgetToken();
	sessionStorage.setItem("signed-out", reason);
	location.reload();
}
