"""A store with a past breaks. Its owner runs the commands that shoal prints, and keeps all that any copy has held."""

from __future__ import annotations

import json
import re
import shlex
import subprocess
import time
from functools import partial
from operator import ne
from pathlib import Path
from urllib.error import HTTPError

import pytest

from shoal.types import timestamp
from tests.support.processes.owner import SECOND_WAY, Owner, commands_in, roll_back, snapshot
from tests.support.processes.shoald import running, shoald_command
from tests.support.waiting import equal_to, eventually_sync

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

PAGE_BYTES = 4096
DURING_ELECTION = (503, 504)
MANUAL = (Path(__file__).parents[2] / "docs/operate/backup.md").read_text("utf-8")


class Site(Owner):
    """One or three nodes. The first makes the backups, and is the one that breaks."""

    def __init__(self, directory, nodes):
        super().__init__(directory, nodes)
        self.nodes = nodes
        self.node = nodes[0]
        self.began_s = int(time.time())
        self.added = []
        self.checkpoint = 0
        (stick := directory / "my stick").mkdir()
        (stick / "shoal-archive").touch()
        (config := directory / "node.toml").write_text("[storage]\ncommit_interval_ms = 3_600_000\n")
        self.node._command += ["--backup-dir", str(stick), "--backup-every", "1s", "--config", str(config)]
        for node in nodes:
            node.kill()
            node.start(freezable=True)

    def call(self, method, path, body=None):
        """Return the first node's response, or the status of a failed read. Every request is safe to repeat."""

        def attempt():
            try:
                return self.node.call(method, path, body)
            except HTTPError as error:
                with error:
                    assert method == "GET" or error.code in DURING_ELECTION, error.read()
                    return error.code

        return eventually_sync(attempt, lambda response: response not in DURING_ELECTION)

    def store(self, stream, hours_ago, store="main"):
        events = [
            {
                "event_id": f"{stream}-{age}",
                "event_type": "measured",
                "data": {"celsius": age % 7, "mark": f"<{stream} {age}>"},
                "occurred_at": timestamp((self.began_s - age * 3600) * 10**6),
            }
            for age in hours_ago
        ]
        self.call("POST", f"/v1/stores/{store}/streams/{stream}", events)

    def back_up(self):
        def last_backup_at():
            return self.call("GET", "/v1/health").get("last_backup_at")

        for _ in range(2):
            eventually_sync(last_backup_at, partial(ne, last_backup_at()))

    def live(self):
        """Give the store a past, and make images of all disks in its middle."""
        eventually_sync(lambda: self.call("GET", "/v1/streams"), lambda page: page != 404)
        self.call("PUT", "/v1/stores/shop")
        self.store("attic", range(480, 400, -1))
        self.store("orders", range(600, 300, -1))
        for stream, store in (("tenant", "main"), ("guest", "main"), ("till", "shop")):
            self.store(stream, [450], store)
        self.run("shoal subscribe packer orders --count 2")
        self.back_up()
        # This commits the databases. A member would otherwise also export the events of its last interval.
        self.run(f"shoal backup image.shoal --local --url {self.node.url}")
        snapshot(self.nodes)
        self.store("attic", range(400, 0, -1))
        self.store("till", [200], "shop")
        self.run("shoal retention set attic --max-count 24 --roll-up 1h --yes")
        self.call("PUT", "/v1/alarms/full", {"condition": {"kind": "disk", "above": 99}, "notify": []})
        self.run("shoal subscribe packer --count 5")
        eventually_sync(lambda: len(self.events("attic")), lambda count: count < 100)
        self.run("shoal delete guest --yes && shoal delete tenant --hard --yes")
        # The erasure drops the journal, from which a node would otherwise rebuild its databases.
        eventually_sync((self.node.data_dir / f"journal/{1:016}.seg").exists, equal_to(False))
        self.back_up()
        for age in range(5, 0, -1):
            self.store("orders", [age])
        self.back_up()

    def make_mistake(self, command, logged):
        """Run a command or a function, and return its line in the log. Later backups no longer have what it removed."""
        command() if callable(command) else self.run(command)
        lines = [line for node in self.nodes for line in node.call("GET", "/v1/log")["lines"]]
        line = next(each for each in lines if logged in each["message"])
        self.mistake_at = line["time"]
        self.back_up()
        return line["message"]

    def store_on_the_image(self):
        """Append late readings, also to a store that the other side has never had."""
        self.call("PUT", "/v1/stores/annex")
        for stream, store in (("orders", "main"), ("till", "shop"), ("shed", "annex")):
            self.store(stream, [9000], store)
            self.added.append(stream)

    def events(self, stream, store="main"):
        page = self.call("GET", f"/v1/stores/{store}/streams/{stream}?limit=1000")
        return page if isinstance(page, int) else [each["data"]["mark"] for each in page["events"]]

    def content(self):
        since = timestamp((self.began_s - 500 * 3600) * 10**6)
        until = timestamp(self.began_s * 10**6)
        return {
            **{stream: self.events(stream) for stream in ("attic", "orders", "tenant", "guest")},
            "till": self.events("till", "shop"),
            "shed": self.events("shed", "annex"),
            "chart": self.run(f"shoal series attic celsius --every 1d --since {since} --until {until} --csv"),
            "alarms": [each["name"] for each in self.call("GET", "/v1/alarms")["alarms"]],
            "progress": self.call("GET", "/v1/subscriptions/packer")["checkpoint"],
        }

    def remedy(self, kind):
        def remedies():
            return [
                each["remedy"] for each in self.call("GET", "/v1/health")["findings"] if each["kind"] == kind
            ]

        return eventually_sync(remedies)[0]

    def start_on(self, line):
        """Start the first node, alone, on the directory that a command names."""
        words, node = shlex.split(line), self.node
        node.data_dir = self.directory / Path(words[words.index("--data-dir") + 1])
        node._command = shoald_command(node.data_dir, node.url.removeprefix("http://"))
        node._command += ["--backup-dir", str(self.directory / "my stick"), "--backup-every", "1s"]
        node.start()


# -- what breaks; each returns the advice --------------------------------------------------------------


def overwrite(paths, mark, size):
    (path,) = (each for each in paths if mark in each.read_bytes())
    content = bytearray(path.read_bytes())
    while (at := content.find(mark)) >= 0:
        content[at // size * size : (at // size + 1) * size] = bytes(size)
    path.write_bytes(content)


def bad_page(site):
    with site.node.process:
        site.node.process.terminate()
    overwrite(site.node.data_dir.glob("db/*/main-*.db"), b"<orders 450>", PAGE_BYTES)
    if site.nodes[1:]:  # A running member would repair itself.
        return site.run(shlex.join(["shoal", "verify", "--data-dir", str(site.node.data_dir)]), (7,))
    site.node.start()
    assert site.events("orders") == 500
    return site.remedy("damage")


def damaged_journal(site):
    site.node.kill()
    overwrite(site.node.data_dir.glob("journal/*.seg"), b"<orders 3>", 1)
    command = site.node._command
    return subprocess.run(
        command, env=site.environ, capture_output=True, text=True, check=False, timeout=120
    ).stderr


def old_image(site):
    """The stick is plugged in only after the image has run, and has been restarted."""
    for node in site.nodes:
        node.kill()
    unplugged = (site.directory / "my stick").rename(site.directory / "drawer")
    roll_back(site.nodes)
    site.store_on_the_image()
    site.node.kill()
    unplugged.rename(site.directory / "my stick")
    site.node.start()
    return site.remedy("history-forked")


# -- how the owner follows the first way of the advice ---------------------------------------------------


def salvage(site, advice):
    site.node.kill()
    (command,) = commands_in(advice)
    assert "Nothing was lost." in site.run(command)
    site.start_on(commands_in(site.notes)[-1])


def replace_member(site, advice):
    site.node.data_dir.rename(site.directory / "aside")
    assert "--bootstrap-expect 0" in advice
    site.node.found_no_cluster()
    site.node.start()
    site.run(f"{commands_in(advice)[0]} --url {site.nodes[1].url}")
    # The node closes its listener for a moment, while it opens the databases that it has received.
    eventually_sync(lambda: site.events("orders"), lambda found: found != 404, ignoring=OSError)


def continue_from_backups(site, advice):
    for line in commands_in(advice.partition(SECOND_WAY)[0]):
        is_restore = line.startswith("shoal restore")
        for node in site.nodes * is_restore:
            node.kill()
        site.run(line)
        if is_restore:
            site.start_on(line)


@pytest.mark.parametrize(
    ("names", "fault", "follow"),
    [
        ("a", bad_page, salvage),
        ("a", damaged_journal, salvage),
        ("a", old_image, continue_from_backups),
        ("abc", bad_page, replace_member),
        ("abc", damaged_journal, replace_member),
        pytest.param("abc", old_image, continue_from_backups, marks=pytest.mark.soak),
    ],
)
def test_the_printed_commands_keep_all_that_any_copy_has_held(tmp_path, names, fault, follow):
    with running(tmp_path, *names) as nodes:
        site = Site(tmp_path, nodes)
        site.live()
        expected = site.content()
        assert (expected["tenant"], expected["guest"], expected["alarms"]) == (410, 404, ["full"])
        assert len(expected["chart"].splitlines()) > 20
        follow(site, fault(site))
        for stream in site.added:
            expected[stream] = [*(() if stream == "shed" else expected[stream]), f"<{stream} 9000>"]
        assert site.content() == expected
        site.back_up()
        kinds = {each["kind"] for each in site.call("GET", "/v1/health")["findings"]}
        assert not kinds & {"history-forked", "damage", "backup-directory"}


# -- mistakes; each returns what the owner has, once the manual's section has been followed -------------


UNDO_WARNINGS = (
    r".*the file is a selection.*\n.*the order.*\n.*other versions than their originals.*: orders\n"
)


def follow_manual(site, title):
    """Run the section's commands, with the time that the log gives for the mistake."""
    section = MANUAL.partition(f"### {title}\n")[2].partition("\n##")[0]
    lines = re.findall(r"(?s)```text\n(.*?)```", section)[0]
    lines = lines.replace("--backup backups", "--backup 'my stick'").replace("order-17", "orders")
    lines = lines.replace("'2026-12-12 18:00:41'", site.mistake_at).replace(
        "mails 173", f"packer {site.checkpoint}"
    )
    for line in lines.splitlines():
        site.run(line)


def soft_delete(site):
    site.make_mistake("shoal delete orders --force", "deleted stream 'orders'")
    follow_manual(site, "A deleted stream")
    assert re.fullmatch(UNDO_WARNINGS, site.notes)
    return {}


def soft_delete_and_newer_events(site):
    before = site.events("orders")
    site.make_mistake("shoal delete orders --force", "deleted stream 'orders'")
    site.store("orders", [9000])
    follow_manual(site, "A deleted stream with newer events")
    assert re.fullmatch(UNDO_WARNINGS, site.notes)
    return {"orders": [*before, "<orders 9000>"]}


def shortened_stream(site):
    chart = site.content()["chart"]
    site.make_mistake("shoal retention remove attic && shoal delete attic", "deleted stream 'attic'")
    follow_manual(site, "A deleted stream that was shortened")
    # The chart has lost its roll-ups, as the manual says.
    without_roll_ups = site.content()["chart"]
    assert without_roll_ups != chart
    return {"chart": without_roll_ups}


def dropped_store(site):
    site.make_mistake(lambda: site.call("DELETE", "/v1/stores/shop"), "store shop: dropped")
    follow_manual(site, "A dropped store")
    return {}


def reset_subscription(site):
    line = site.make_mistake("shoal subscription reset packer beginning", "reset subscription 'packer'")
    site.checkpoint = int(re.search(r"from checkpoint (\d+)", line)[1])
    follow_manual(site, "A reset or deleted subscription")
    return {}


def hard_delete(site):
    before = site.events("orders")
    site.make_mistake("shoal delete orders --hard --yes", "deleted stream 'orders' permanently")
    follow_manual(site, "A hard delete or a wrong policy")
    assert site.events("orders", "rescued") == before
    return {"orders": 410}


def wrong_policy(site):
    before = site.events("orders")
    site.run("shoal subscription reset packer end")
    progress = site.content()["progress"]
    site.make_mistake("shoal retention set orders --max-bytes 200", "changed retention policy 'orders'")
    left = eventually_sync(lambda: site.events("orders"), lambda events: len(events) < 10)
    site.run("shoal retention remove orders")
    follow_manual(site, "A hard delete or a wrong policy")
    assert site.events("orders", "rescued") == before
    return {"orders": left, "progress": progress}


MISTAKES = (
    soft_delete_and_newer_events,
    shortened_stream,
    dropped_store,
    reset_subscription,
    hard_delete,
    wrong_policy,
)


@pytest.mark.parametrize(
    ("names", "mistake"),
    [
        ("abc", soft_delete),
        *(("a", each) for each in MISTAKES),
        *(pytest.param("abc", each, marks=pytest.mark.soak) for each in MISTAKES),
    ],
)
def test_the_manual_undoes_a_mistake_and_nothing_else(tmp_path, names, mistake):
    with running(tmp_path, *names) as nodes:
        site = Site(tmp_path, nodes)
        site.live()
        expected = site.content()
        expected |= mistake(site)
        assert site.content() == expected


def test_the_manual_keeps_the_side_of_a_member_whose_majority_went_back(tmp_path):
    with running(tmp_path, *"abc") as (survivor, *pair):
        site = Site(tmp_path, [survivor, *pair])
        site.live()
        expected = site.content()
        survivor.kill()
        roll_back(pair)
        others = Owner(tmp_path, pair)
        eventually_sync(lambda: others.run("shoal streams", (0, 5)))
        head = json.loads(others.run("shoal query --json"))["head"]
        others.run("""shoal append orders measured '{"mark": "new"}'""")
        survivor.start()
        site.remedy("history-forked")
        others.run(f"shoal export new.jsonl --after {head}")
        for node in pair:
            node.kill()
        owner, cluster_id = Owner(tmp_path, [survivor]), site.call("GET", "/v1/cluster")["cluster_id"]
        owner.run(f"shoal cluster recover --confirm a@{cluster_id}")
        owner.run("shoal import new.jsonl --no-snapshot")
        assert site.content() == expected | {"orders": [*expected["orders"], "new"]}
