// Calls the HTTP API with the token of this tab.

const ROLES = ["read", "append", "admin"];
const TIMEOUT_MS = 60_000;

/** `access` and `info` are the answers of /v1/access and /v1/info. */
export const session = { token: sessionStorage.getItem("token"), store: null, access: null, info: null };

export const may = (role) => ROLES.indexOf(session.access.role) >= ROLES.indexOf(role);
export const mayEverywhere = (role) => may(role) && session.access.streams.length === 0;
export const authorization = () => (session.token ? { Authorization: `Bearer ${session.token}` } : {});

/** The path of something in the chosen store. Paths are relative, so that the page works below a proxy's prefix. */
export const inStore = (...segments) => `v1/stores/${[session.store, ...segments].map(encodeURIComponent).join("/")}`;

/** An error with the fields of a problem document. */
export class Problem extends Error {
  constructor(fields) {
    super(fields.detail[0].toUpperCase() + fields.detail.slice(1));
    this.fields = fields;
  }
}

/** A query string without the parameters that have no value. */
export function queryString(parameters = {}) {
  const given = Object.entries(parameters).filter(([, value]) => value != null && value !== "");
  return given.map(([name, value], index) => `${index ? "&" : "?"}${name}=${encodeURIComponent(value)}`).join("");
}

/** The decoded answer. `body` is an object, or JSON text. Throws Problem. */
export async function request(method, path, { query, body, reviver, timeoutMs = TIMEOUT_MS } = {}) {
  let response, text;
  try {
    response = await fetch(path + queryString(query), {
      method,
      headers: { ...authorization(), ...(body && { "Content-Type": "application/json" }) },
      body: typeof body === "object" ? JSON.stringify(body) : body,
      cache: "no-store",
      signal: AbortSignal.timeout(timeoutMs),
    });
    text = await response.text();
  } catch {
    const doubt = method === "GET" ? "" : " It may have made the change nevertheless.";
    throw new Problem({ code: "unreachable", detail: `The board does not answer.${doubt}` });
  }
  if (response.ok) return text ? JSON.parse(text, reviver) : null;
  if (response.status === 401 && session.access) signOut("The board no longer lets this tab in. Enter a valid token.");
  if (response.headers.get("Content-Type") === "application/problem+json") throw new Problem(JSON.parse(text));
  throw new Problem({ code: "unreachable", detail: `A proxy answered with the status ${response.status}.` });
}

export const get = (path, query) => request("GET", path, { query });

/** Read stored data from this board's own copy, which also works while its cluster has no quorum. */
export const read = (path, query) =>
  request("GET", path, { query: { ...query, consistency: "local" }, reviver: keepDigits });

/** Keeps numbers that a double would round as raw JSON, in browsers that can. */
function keepDigits(_key, value, context) {
  const rounded = typeof value === "number" && context?.source.length > 15 && context.source !== String(value);
  return rounded ? JSON.rawJSON(context.source) : value;
}

/** Forget the token and everything that was read with it. The sign-in form shows `reason`. */
export function signOut(reason = "") {
  sessionStorage.removeItem("token");
  sessionStorage.setItem("signed-out", reason);
  location.reload();
}
