"""The commands and programs of README and the manual, run as written.

A block must print its `#>` lines, as `tests.support.shown_output` describes. Only addresses and
directories differ from a reader's machine, so that tests can run beside a developer's own node. Blocks marked `text`
are not run; tests/repository/test_manual_names.py checks the commands and options in them.
"""

from __future__ import annotations

import asyncio
import os
import re
import signal
import sys
from asyncio.subprocess import DEVNULL, PIPE, STDOUT
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import NamedTuple

import psutil
import pytest

import shoal
from shoal.config import load
from shoal_host.local.cluster_layout import free_ports
from shoal_host.local.nats_servers import find_server
from tests.damage.worn_store import make_store, zero_a_page
from tests.support.fixtures.micropython import needs_micropython
from tests.support.processes.shoald import Shoald, clean_environ, free_port
from tests.support.shown_output import assert_printed, first_missing, shown_in
from tests.support.waiting import eventually

ROOT = Path(__file__).parents[2]
DEFAULT_URL = "http://127.0.0.1:4589"
PATIENCE_S = 60
EXIT_CODES = {
    "shoal status": (0, 1),  # The machine that runs the tests may need attention, for example for its disk.
    "shoal salvage --data-dir ./shoal-data --to ./salvaged": (7,),
}
"""The exit codes that these commands must have. Every other command must end with 0."""
REPEATED = {("alarms", "shoal alarm list"): "firing", ("monitoring", "shoal status"): "refused"}
"""The commands of pages that show what a node does in the background. They run again until they print this word."""
CURL_WITH_LINE_END = 'curl() { command curl "$@" && echo; }'


class Block(NamedTuple):
    """A fenced code block. The language and the optional title are the words after the opening fence."""

    page: str
    language: str
    title: str
    text: str
    folder: str = ""

    @property
    def expected_output(self) -> list[str]:
        # The machine that runs the tests may have problems of its own, such as its disk.
        return shown_in(self.text.replace("1 problem needs attention", "... attention"))

    @property
    def script(self) -> str:
        """The text of a shell block, with the waits and the checks of exit codes that a reader does not need."""
        lines = self.text.splitlines()
        for number, line in enumerate(lines):
            command = line.partition(" # ")[0].strip()
            if codes := EXIT_CODES.get(command):
                accepted = "|".join(map(str, codes))
                lines[number] = f"code=0; {command} || code=$?; case $code in {accepted}) ;; *) exit 1;; esac"
            if word := REPEATED.get((self.page, command)):
                lines[number] = f"until [[ $({command}) == *{word}* ]]; do sleep 0.2; done; {lines[number]}"
        return "\n".join(lines)


PAGES = (ROOT / "README.md", ROOT / "CHANGELOG.md", *sorted(ROOT.glob("docs/**/*.md")))
BLOCKS = [
    Block(page.stem, *found, page.parent.name)
    for page in PAGES
    for found in re.findall(r"^```(\w+) ?(\w*)\n(.*?)^```$", page.read_text(), re.MULTILINE | re.DOTALL)
]
PYTHON = [block for block in BLOCKS if block.language == "python" and not block.title]
SHELL = [block for block in BLOCKS if block.language == "sh" and not block.title]
TITLED = {block.title: block for block in BLOCKS if block.title}
"""The manual's code blocks that have a title. They need extra setup, so each has its own test."""


def test_every_example_states_its_expected_output() -> None:
    assert all(block.expected_output for block in PYTHON + SHELL)


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[Shoald]:
    """A node that has not been started yet."""
    node = Shoald(tmp_path / "data")
    yield node
    await node.close()


def activated() -> dict[str, str]:
    """Returns the environment variables of a shell in which `.venv` is activated."""
    return clean_environ() | {"PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"}


async def output_of(*command: str, cwd: Path) -> str:
    """Run a command, which must succeed, and return its output."""
    process = await asyncio.create_subprocess_exec(
        *command, cwd=cwd, stdin=DEVNULL, stdout=PIPE, stderr=STDOUT, env=activated()
    )
    out, _ = await asyncio.wait_for(process.communicate(), PATIENCE_S)
    assert process.returncode == 0, out.decode()
    return out.decode()


@pytest.mark.parametrize(
    ("shown", "missing"),
    [
        (["a is at version ...", "...", "name  lag", ""], None),
        (["is at version 0"], "is at version 0"),
        (["name lag", "a is ..."], "a is ..."),
        (["a.is at version 0"], "a.is at version 0"),
    ],
)
def test_shown_output_must_have_whole_lines_in_their_order(shown, missing) -> None:
    assert first_missing(shown, "a is at version 0\nname\tlag\n") == missing


@pytest.mark.sampled
@pytest.mark.parametrize("block", PYTHON, ids=lambda block: block.page)
async def test_python_prints_what_the_manual_says(block: Block, node: Shoald, tmp_path: Path) -> None:
    if DEFAULT_URL in block.text:
        await node.start()
    script = tmp_path / "example.py"
    script.write_text(block.text.replace(DEFAULT_URL, node.url))
    assert_printed(block.expected_output, await output_of(sys.executable, str(script), cwd=tmp_path))


@pytest.mark.slow
@pytest.mark.parametrize(
    "block",
    [block if block.page == "quickstart" else pytest.param(block, marks=pytest.mark.slow) for block in SHELL],
    ids=lambda block: f"{block.page}-{block.text.split()[0]}",
)
async def test_shell_prints_what_the_manual_says(block: Block, node: Shoald, tmp_path: Path) -> None:
    await node.start()
    text = block.script.replace(DEFAULT_URL, node.url).replace(":1884", f":{free_port()}")
    script = f"set -eu -o pipefail; {CURL_WITH_LINE_END}; export SHOAL_URL={node.url}\n{text}"
    assert_printed(block.expected_output, await output_of("bash", "-c", script, cwd=tmp_path))


@asynccontextmanager
async def running(script: str, cwd: Path) -> AsyncIterator[asyncio.StreamReader]:
    """Run a script that ends by starting `shoald`, and yield its standard output."""
    script = re.sub(r"^shoald ", "exec shoald ", script, flags=re.MULTILINE)
    process = await asyncio.create_subprocess_exec(
        "bash", "-ec", script, cwd=cwd, stdout=PIPE, env=activated()
    )
    assert process.stdout is not None
    try:
        yield process.stdout
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        await process.communicate()


@pytest.mark.slow
async def test_a_node_accepts_a_token_that_was_created_before_it_started(tmp_path: Path) -> None:
    address = f"127.0.0.1:{free_port()}"
    async with running(TITLED["listen"].text.replace("0.0.0.0:4589", address), tmp_path) as printed:
        token = (await printed.readline()).decode().strip()
        await printed.readuntil(b"shoald ready")
        curl = ("curl", "-sS", f"http://{address}/v1/events")
        assert "unauthorized" in await output_of(*curl, cwd=tmp_path)
        assert '"events"' in await output_of(*curl, "-H", f"Authorization: Bearer {token}", cwd=tmp_path)


@pytest.mark.slow
async def test_a_store_with_its_own_settings_keeps_its_database_in_its_own_directory(tmp_path: Path) -> None:
    address = f"127.0.0.1:{free_port()}"
    async with running(f"{TITLED['stores'].text.strip()} --listen {address}", tmp_path) as printed:
        await printed.readuntil(b"shoald ready")
        async with shoal.connect(f"http://{address}", store="readings") as store:
            await store.streams.append("kitchen", shoal.NO_STREAM, [shoal.NewEvent("measured", 19.5)])
    files = await asyncio.to_thread(lambda: [*tmp_path.rglob("*-*.db")])
    places = {(file.relative_to(tmp_path).parts[0], file.name.partition("-")[0]) for file in files}
    assert places == {("card", "main"), ("disk", "readings")}
    config = load({}, {}, (tmp_path / "shoal.toml").read_text())
    assert [config.store(name).timeout_ms for name in ("main", "readings")] == [2000, 30000]


@pytest.mark.slow
async def test_a_damaged_directory_is_salvaged(tmp_path: Path) -> None:
    await asyncio.to_thread(make_store, tmp_path / "shoal-data", tmp_path / "monday.shoal")
    await asyncio.to_thread(zero_a_page, tmp_path / "shoal-data")
    block = TITLED["salvage"]
    assert_printed(block.expected_output, await output_of("bash", "-ec", block.script, cwd=tmp_path))


class Boards:
    """Adapts the manual's steps for three boards to loopback addresses, with seeds instead of multicast."""

    def __init__(self) -> None:
        self.port, peer_port = free_ports(2)
        self._peers = {number: f"127.0.0.1{number}:{peer_port}" for number in (1, 2, 3, 4)}

    def step(self, title: str, number: int = 1) -> str:
        text = (
            TITLED[title].text.replace("0.0.0.0:", f"192.168.1.1{number}:").replace("192.168.1.", "127.0.0.")
        )
        return text.replace(":4589", f":{self.port}").replace(" /data", f" board-{number}").strip()

    async def start(self, title: str, stack: AsyncExitStack, cwd: Path, *numbers: int) -> None:
        """Run the step that starts `shoald` on each of these boards, until `stack` is closed."""
        seeds = " ".join(f"--seed {peer}" for peer in self._peers.values())
        scripts = [
            f"{self.step(title, number)} --peer-listen {self._peers[number]} --discovery static {seeds}"
            for number in numbers
        ]
        for printed in [await stack.enter_async_context(running(script, cwd)) for script in scripts]:
            await printed.readuntil(b"shoald ready")


@pytest.mark.slow
async def test_a_single_node_grows_to_three_and_a_dead_member_is_replaced(tmp_path: Path) -> None:
    boards, single = Boards(), Shoald(tmp_path / "board-1")
    create = "shoal tokens create --role append --data-dir board-1 2>/dev/null"
    token = (await output_of("bash", "-ec", create, cwd=tmp_path)).strip()
    async with AsyncExitStack() as stack:
        stack.push_async_callback(single.close)
        await single.start()
        async with shoal.connect(single.url, token=token) as store:
            await store.streams.append("order-1", shoal.ANY_VERSION, [shoal.NewEvent("ordered", "tea")])
        await output_of("bash", "-ec", boards.step("grow_keys"), cwd=tmp_path)
        await single.stop()
        second = await stack.enter_async_context(AsyncExitStack())
        await asyncio.gather(
            boards.start("grow_board", stack, tmp_path, 1, 3), boards.start("grow_board", second, tmp_path, 2)
        )
        added = await output_of("bash", "-ec", boards.step("grow_add"), cwd=tmp_path)
        assert_printed(TITLED["grow_add"].expected_output, added)
        exports = boards.step("grow_add").splitlines()[0]
        wait = "until shoal cluster status | grep '3 alive, 1 may fail'; do sleep 0.2; done"
        await output_of("bash", "-ec", f"{exports}\n{wait}", cwd=tmp_path)

        await second.aclose()
        keys = f"{boards.step('replace_keys')}\ncp board-1/secret board-4/"
        await output_of("bash", "-ec", keys, cwd=tmp_path)
        await boards.start("grow_board", stack, tmp_path, 4)
        replaced = await output_of(
            "bash", "-ec", f"{exports}\n{boards.step('replace')}\n{wait}", cwd=tmp_path
        )
        assert_printed(TITLED["replace"].expected_output, replaced)
        for number in (1, 3, 4):
            curl = ("curl", "-sS", "--fail", "--retry", "20", "--retry-delay", "1", "--retry-all-errors")
            access = ("--cacert", "shoal-ca/ca.pem", "-H", f"Authorization: Bearer {token}")
            url = f"https://127.0.0.1{number}:{boards.port}/v1/events?consistency=local"
            assert '"tea"' in await output_of(*curl, *access, url, cwd=tmp_path)


@pytest.mark.slow
async def test_three_manually_started_nodes_form_a_cluster_with_a_subscription(tmp_path: Path) -> None:
    boards = Boards()
    step = boards.step
    await output_of("bash", "-ec", step("keys"), cwd=tmp_path)
    async with AsyncExitStack() as stack:
        await boards.start("board", stack, tmp_path, 1, 2, 3)
        await output_of("bash", "-ec", step("token"), cwd=tmp_path)
        healthy = TITLED["status"].expected_output

        async def status() -> str:
            text = await output_of("bash", "-c", f"{step('status')}\ntrue", cwd=tmp_path)
            assert "certificate" not in text
            return text

        # Wait until the cluster is healthy and the status command warns about no node. A node causes a warning until it
        # accepts the new token.
        await eventually(
            status, lambda text: not first_missing(healthy, text) and "warning: https://" not in text
        )
        client = step("client").replace("https-ca.pem", "shoal-ca/ca.pem")
        assert_printed(
            TITLED["client"].expected_output,
            await output_of(sys.executable, "-c", client, cwd=tmp_path),
        )


@pytest.mark.slow
@pytest.mark.skipif(find_server() is None, reason="install nats-server 2.14.3 or later")
async def test_two_boards_feed_three_nodes_on_jetstream(tmp_path: Path) -> None:
    block = TITLED["jetstream"]
    port = re.compile(r"\b(?:46\d\d|[48]222)\b")
    written = set(port.findall(block.text))
    free = dict(zip(written, map(str, free_ports(len(written))), strict=True))
    script = (
        f'PATH="{Path(find_server() or "").parent}:$PATH"\n{port.sub(lambda hit: free[hit[0]], block.text)}'
    )
    # If the script hangs, `timeout` ends the whole process group, and so the servers in the background too.
    command = (
        "timeout",
        str(PATIENCE_S - 5),
        "bash",
        "-ec",
        f"trap 'kill -9 $(jobs -p); wait' EXIT; {script}",
    )
    assert_printed(block.expected_output, await output_of(*command, cwd=tmp_path))
    logs = await asyncio.to_thread(lambda: "".join(log.read_text() for log in tmp_path.glob("node-*.log")))
    assert "sync_interval" not in logs


@pytest.mark.slow
@needs_micropython
async def test_readings_of_the_unix_port_reach_the_node(tmp_path: Path) -> None:
    node = Shoald(tmp_path / "data", environ={"SHOAL_DISCOVERY_DEVICE_PORT": "0"})
    try:
        await node.start()
        steps = [
            (TITLED[name].text, TITLED[name].expected_output) for name in ("sensor", "readings", "release")
        ]
        # The device exits once it has installed the release, whose program must then find its own file.
        updated = (
            "cd desk; micropython main.py; micropython main.py &\n"
            "until shoal read device-desk | grep -F ':22.5}'; do :; done; kill $!"
        )
        for text, expected in (*steps, (updated, ['... measured {"celsius":22.5}'])):
            script = f"export SHOAL_URL={node.url}\n{text}"
            # If the script hangs, `timeout` kills its whole process group, including the device that runs in the
            # background.
            command = ("timeout", str(PATIENCE_S // 2), "bash", "-ec", f"trap wait EXIT; {script}")
            assert_printed(expected, await output_of(*command, cwd=tmp_path))
    finally:
        await node.close()


async def test_make_run_shows_readings_until_ctrl_c(tmp_path: Path) -> None:
    port = free_port()
    options = f"ARGS=--listen 127.0.0.1:{port} --data-dir {tmp_path / 'data'}"
    process = await asyncio.create_subprocess_exec(
        *("make", "--no-print-directory", "run", options),
        cwd=ROOT,
        stdout=PIPE,
        stderr=PIPE,
        env=clean_environ(),
        start_new_session=True,
    )
    assert process.stdout is not None
    seen = []
    try:
        async with asyncio.timeout(PATIENCE_S):
            while sum("cpu" in line for line in seen) < 3:
                line = (await process.stdout.readline()).decode()
                assert line, seen
                seen.append(line)
        started = psutil.Process(process.pid).children(recursive=True)
        assert len(started) >= 3
        os.killpg(process.pid, signal.SIGINT)  # as a terminal does
        _, err = await asyncio.wait_for(process.communicate(), PATIENCE_S)
    finally:
        if process.returncode is None:
            os.killpg(process.pid, signal.SIGKILL)
            await process.wait()
    assert b"Traceback" not in err
    assert_printed(TITLED["run"].expected_output, "".join(seen))
    assert not [child for child in started if child.is_running()]
