// The state of the board that serves the page.

import { get, hasGlobalRole, request, session } from "../api.js";
import { h } from "../dom.js";
import { bytes, dateTime, duration, number } from "../format.js";
import { confirmButton } from "../forms.js";
import { polled } from "../polling.js";
import {
	badge,
	block,
	card,
	cards,
	facts,
	finding,
	heading,
	hint,
	link,
	notice,
	noticeOf,
	problem,
	stack,
	storeLink,
	text,
	time,
	warning,
	whole,
} from "../widgets.js";

// Conservative estimates of a cheap card's write cycles per cell, and of its internal write amplification.
const WRITE_CYCLES = 500;
const CARD_AMPLIFICATION = 5;
const DAY_S = 86_400;

const TIME_SOURCES = {
	ntp: "synchronised by NTP",
	peer: "another board",
	told: "set by a person",
	held: "synchronised earlier",
	rtc: "hardware clock",
	unknown: "unknown, so it may be wrong",
};

export function boardView(_parameters, signal) {
	const state = polled(signal, 3000, async () => {
		const [health, info, clock, board] = await Promise.all([
			get("v1/health"),
			get("v1/info"),
			get("v1/cluster/time"),
			hasGlobalRole("read") && get("v1/board"),
		]);
		const asCard = (device) => firmwareCard(device, info.node.feature_level);
		const firmware = board?.firmware && hasGlobalRole("admin") && (await get("v1/device").then(asCard, problem));
		return [
			stack(
				health.findings
					.filter(({ kind, data }) => kind !== "alarm-firing" || data.store !== session.store)
					.map((each) => noticeOf(each.level)(siteLink(each), finding(each))),
				firmware,
			),
			cards(
				diskCard(health, board),
				board && wearCard(board.wear, health.disk),
				timeCard(clock, state.refresh),
				softwareCard(info, health),
				board && certificateCards(board.certificates),
			),
		];
	});
	return [
		heading("Board"),
		state,
		hasGlobalRole("admin")
			? card("Log, newest first", polled(signal, 3000, logLines))
			: notice("The log and firmware updates are shown to admins only."),
	];
}

const siteLink = ({ kind, data }) =>
	kind.startsWith("site-") && [storeLink(data.store, "connectors", {}, "Connectors"), ": "];

const usage = ({ used_ratio, total_bytes, level }) =>
	badge(level === "ok", `${(used_ratio * 100).toFixed(1)} % of ${bytes(total_bytes)}`);

function diskCard({ disk, days_until_full: days = null, last_backup_at: backup }, board) {
	return card(
		"Disk",
		facts({
			Used: usage(disk),
			Free: bytes(disk.available_bytes),
			"Full in": days !== null && badge(days >= 30, `about ${duration(days * DAY_S)}`),
			"Files of shoal": board && bytes(board.data_bytes),
			"Last backup": backup ? time(backup) : "never",
			"Last checked for damage": board && (board.verified_at ? time(board.verified_at) : "not yet"),
		}),
		!backup && hint("Without a backup, a single node loses everything with its disk. See shoal backup --help."),
		disk.level !== "ok" && hint("To remove old events, ", link("retention", {}, "set retention"), "."),
	);
}

function wearCard({ written_bytes, amplification, bytes_per_day }, disk) {
	const days = (disk.total_bytes * WRITE_CYCLES) / CARD_AMPLIFICATION / bytes_per_day;
	const lifetime = days > 20 * 365 ? "more than 20 years" : `about ${duration(days * DAY_S)}`;
	return card(
		"Wear of the card",
		facts({
			Written: written_bytes === null ? "not reported by this system" : `${bytes(written_bytes)} since the start`,
			"Write amplification":
				bytes_per_day !== null && amplification !== null && `${number(amplification)} bytes for each byte of events`,
			"Per day": bytes_per_day === null ? "not known yet" : bytes(bytes_per_day),
			"Life of a new card": bytes_per_day !== null && badge(days > 2 * 365, lifetime),
		}),
		hint(
			`The estimate counts only shoal's writes, on a card that lasts ${WRITE_CYCLES} write cycles and internally writes ${CARD_AMPLIFICATION} times as much. A larger card and larger appends extend it.`,
		),
	);
}

function timeCard(clock, refresh) {
	const set = () => request("POST", "v1/cluster/time", { body: { time: new Date().toISOString() } }).then(refresh);
	return card(
		"Time",
		facts({
			Now: time(clock.time),
			Source: TIME_SOURCES[clock.source],
			"Boards differ by": clock.boards.length > 1 && `${number(clock.apart_ms / 1000)} s`,
		}),
		clock.events_ahead.length > 0 &&
			hint("Some events have times in the future. `shoal cluster time` can correct those from a board's clock."),
		clock.source !== "ntp" &&
			hasGlobalRole("admin") &&
			confirmButton(
				"Use this device's time",
				"Boards without a synchronised clock give new events the time of this device. Stored events keep theirs.",
				set,
			),
	);
}

function softwareCard(info, health) {
	return card(
		"Software",
		facts({
			Version: `shoal ${info.version} on Python ${info.python}`,
			"Running for": duration(info.node.uptime_s),
			"Memory of shoal": bytes(health.process.rss_bytes),
			"Memory of the board": usage(health.memory),
		}),
	);
}

function certificateCards(certificates) {
	if (!certificates.length)
		return card(
			"Certificate",
			hint(
				"This board has none, so its connections are not encrypted. To serve HTTPS, see `shoal manual operate/security`.",
			),
		);
	return certificates.map(({ use, subject, issuer, names, not_after, sha256 }) => {
		const leftS = (Date.parse(not_after) - Date.now()) / 1000;
		return card(
			use === "https" ? "Certificate for HTTPS" : "Certificate in the cluster",
			facts({
				For: text(names.join(", ") || subject, 300),
				"Issued by": text(issuer),
				"Valid until": time(not_after),
				"SHA-256": h("code", {}, sha256),
			}),
			leftS < 30 * DAY_S && warning(leftS < 0 ? "It has expired." : `It expires in ${duration(leftS)}.`, " Renew it."),
		);
	});
}

function firmwareCard({ system, update }, featureLevel) {
	const pending = {
		installing: `is being written (${update?.percent} %)`,
		installed: "starts at the next reboot",
		trying: "is being tried",
	};
	const failure = ({ firmware, booted, banned, reason, log }) => [
		warning(
			"Version ",
			text(firmware.version),
			booted ? " failed, and the board fell back: " : " was not installed: ",
			whole(reason),
		),
		banned && hint("The board refuses this bundle from now on, unless you send it with `--force`."),
		log && block(log),
	];
	return card(
		"Firmware",
		facts({
			Running: [text(system.release.version), ` in slot ${system.slot}`],
			Update: update?.pending && [text(update.pending.version), ` ${pending[update.phase]}`],
			"Can go back to": update?.previous?.feature_level >= featureLevel ? text(update.previous.version) : undefined,
		}),
		update?.failures.map(failure).reverse(),
	);
}

async function logLines() {
	const { lines } = await get("v1/log");
	const shown = lines.map((line) => `${dateTime(new Date(line.time))}  ${line.level}  ${line.message}`);
	return lines.length ? block(shown.reverse().join("\n")) : hint("Nothing was logged since the start.");
}
