// The page's one way to get over a failed request, whether for data or for one of its files.
//
// The node also puts this module into the document itself, which no failed request can keep from running. So it must
// import nothing.

const RETRY_MS = 2000;
const TIMEOUT_MS = 10_000;

/** Wrap `work` so that any number of calls during a run cause one more run. */
export function coalesced(work) {
	let running = null;
	let pending = false;
	async function run() {
		while (pending) {
			pending = false;
			await work();
		}
	}
	return () => {
		pending = true;
		running ??= run().finally(() => (running = null));
		return running;
	};
}

/**
 * Like `coalesced`, but it gives each outcome to `report`: the error, or null. After an error that may pass, it runs
 * `work` again by itself, until `signal` is aborted.
 */
export function recovering(signal, work, report) {
	let timer;
	const run = coalesced(async () => {
		clearTimeout(timer);
		if (signal?.aborted) return;
		const startedMs = performance.now();
		let failure = null;
		try {
			await work();
		} catch (error) {
			failure = error;
		}
		if (signal?.aborted) return;
		// A node that was slow to fail gets as long to rest.
		if (failure?.retryable) timer = setTimeout(run, Math.max(RETRY_MS, performance.now() - startedMs));
		report(failure);
	});
	return run;
}

const passing = (message, cause) => Object.assign(new Error(message, { cause }), { retryable: true });

/** The digest of the files that the node serves now. */
async function servedDigest() {
	const options = { method: "HEAD", cache: "no-store", signal: AbortSignal.timeout(TIMEOUT_MS) };
	const response = await fetch("page/main.js", options).catch((cause) => ({ cause }));
	if (!response.ok) throw passing("The node does not respond. This opens when it is back.", response.cause);
	return response.headers.get("Shoal-Page-Digest");
}

/** The error that only a reload can end. */
let breakage = null;

/** Return the result of `load`, which loads files of the page. After a failure, the next call reloads the page. */
export async function loadFiles(load, { isFirst } = {}) {
	// Some browsers remember a failed import until a reload, so ask the node first. A reload, too, must wait for the node,
	// or the browser would show an error page that never recovers.
	if (breakage || !isFirst) {
		const served = await servedDigest();
		if (breakage) location.reload();
		// A proxy may drop the header.
		else if (served && served !== document.body.dataset.digest)
			breakage = passing("The node was updated, so the page reloads.");
		if (breakage) throw breakage;
	}
	try {
		return await load();
	} catch (cause) {
		if (cause instanceof SyntaxError) throw cause; // the browser is too old, which no reload changes
		breakage = passing("A part of the page could not be loaded. The page reloads when the node responds.", cause);
		throw breakage;
	}
}

/** The document calls this, to recover if one of the files that it names has not arrived. */
export function watchFirstFiles() {
	async function check() {
		for (const { sheet, href } of document.querySelectorAll("link[rel=stylesheet]"))
			if (!sheet?.cssRules.length) throw new Error(`${href} is missing`);
		await import(document.querySelector("script[src]").src);
	}
	const notice = Object.assign(document.createElement("p"), { className: "notice warning", role: "alert" });
	function report(error) {
		if (!error) return;
		notice.textContent = error.message;
		document.querySelector("main").prepend(notice);
	}
	recovering(null, () => loadFiles(check, { isFirst: true }), report)();
}
