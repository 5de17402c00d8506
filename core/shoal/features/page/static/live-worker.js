// Follows the events of a store for all tabs, because a browser allows only six connections to a host.
// Tabs share a connection only if they have the same token, so no tab gets events that it may not read.

const BATCH_MS = 200;
const BATCH_EVENTS = 200;
const BATCH_CHARACTERS = 250_000;
const RETRY_MS = 1000;
const TIMEOUT_MS = 45_000; // three of the node's heartbeats

const feeds = new Map();

class Feed {
	ports = new Set();
	#events = [];
	#characters = 0;
	#connection = null;

	/** Runs while there are ports. Each connection starts at the head, and the tabs load what they missed. */
	async run(source) {
		const batches = setInterval(() => this.#events.length && this.#send(false), BATCH_MS);
		while (this.ports.size) {
			this.#connection = new AbortController();
			// The tabs detect an unresponsive node or a refused token through their own requests.
			await this.#follow(source).catch((error) => console.debug("The live connection ended:", error));
			this.#connection.abort();
			await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
		}
		clearInterval(batches);
	}

	remove(port) {
		if (this.ports.delete(port) && !this.ports.size) this.#connection.abort();
	}

	async #follow({ url, headers }) {
		const newest = await this.#fetch(`${url}?consistency=local&direction=backward&limit=1`, headers);
		const { head } = await this.#withTimeout(newest.json());
		const live = await this.#fetch(`${url}?consistency=local&after=${head}`, {
			...headers,
			Accept: "text/event-stream",
			"Shoal-Request-Id": "page", // or the node would report its errors with the status 200, as for an EventSource
		});
		this.#send(true);
		const reader = live.body.pipeThrough(new TextDecoderStream()).getReader();
		let rest = "";
		// If events arrive too fast, reconnect at the head. Streaming them all would slow the node down.
		while (this.#events.length < BATCH_EVENTS && this.#characters < BATCH_CHARACTERS) {
			const { value, done } = await this.#withTimeout(reader.read());
			if (done) return;
			this.#characters += value.length;
			const lines = (rest + value).split("\n");
			rest = lines.pop();
			const messages = lines.filter((line) => line.startsWith("data: ")).map((line) => JSON.parse(line.slice(6)));
			this.#events.push(...messages.filter((message) => "event_type" in message));
		}
	}

	async #fetch(url, headers) {
		const response = await this.#withTimeout(
			fetch(url, { headers, cache: "no-store", signal: this.#connection.signal }),
		);
		if (!response.ok) throw new Error(`status ${response.status}`);
		return response;
	}

	/** A timeout is needed, because a board that loses power does not close its connections. */
	#withTimeout(promise) {
		const timer = setTimeout(() => this.#connection.abort(), TIMEOUT_MS);
		return promise.finally(() => clearTimeout(timer));
	}

	#send(gap) {
		const events = this.#events.splice(0);
		this.#characters = 0;
		for (const port of this.ports) port.postMessage({ events, gap });
	}
}

/** A tab sends the source that it wants to follow, or null. */
function subscribe(port, source) {
	for (const feed of feeds.values()) feed.remove(port);
	if (!source) return;
	const key = JSON.stringify(source);
	if (feeds.has(key)) {
		feeds.get(key).ports.add(port);
		port.postMessage({ events: [], gap: true });
	} else {
		const feed = new Feed();
		feeds.set(key, feed);
		feed.ports.add(port);
		feed.run(source).finally(() => feeds.delete(key));
	}
}

function serve(port) {
	port.onmessage = ({ data }) => subscribe(port, data);
	port.postMessage({ events: [], gap: false }); // the tab waits for this sign of life
}

if ("onconnect" in self) self.onconnect = ({ ports }) => serve(ports[0]);
else serve(self);
