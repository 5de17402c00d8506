"""`shoal cluster invite` and `join` with real processes, on data directories without a service."""

from __future__ import annotations

import asyncio
import json
import shutil
import sys
from asyncio.subprocess import PIPE, Process
from collections import defaultdict
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from msgspec.structs import replace

from shoal.cluster.enrolment.join_tokens import read_token
from shoal.security.tokens import token_id
from shoal_host.invitations.board import Board
from shoal_host.invitations.text import read_invitation, write_invitation
from shoal_host.local import service_restore
from shoal_host.local.service import System
from tests.support.processes.shoald import clean_environ, free_port

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]  # each test starts up to twenty processes


async def until(stream: asyncio.StreamReader | None, text: str) -> str:
    """Return the next line that has `text`."""
    assert stream is not None
    seen: list[str] = []
    while text not in (line := (await stream.readline()).decode()):
        assert line, f"{text!r} is not in {seen}"
        seen.append(line)
        print(line, end="")  # noqa: T201 - shown if the test fails
    return line.strip()


async def ended(process: Process, code: int = 0, stdin: str = "") -> str:
    """Return the output of a process that succeeds, or the errors of one that fails with `code`."""
    out, err = await process.communicate(stdin.encode())
    assert process.returncode == code, err.decode()
    return (err if code else out).decode().strip()


class Boards:
    """Boards whose data directories have their names. The first is `one`."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.processes: list[Process] = []
        self.nodes: dict[str, Process] = {}
        self.listen: dict[str, str] = defaultdict(lambda: f"127.0.0.1:{free_port()}")
        self.first = {"SHOAL_LISTEN": self.listen["one"], "SHOAL_NODE_ID": "one"}
        self.others: dict[str, str] = {}
        self.scheme = "http"
        self.token = ""

    async def spawn(self, line: str) -> Process:
        program, *arguments = line.split()
        environ = clean_environ() | {"SHOAL_DISCOVERY_METHODS": "static", "SHOAL_DISCOVERY_DEVICE_PORT": "0"}
        environ |= self.first if "--data-dir one" in line else self.others
        path = Path(sys.executable).with_name(program)
        process = await asyncio.create_subprocess_exec(
            path, *arguments, cwd=self.root, env=environ, stdin=PIPE, stdout=PIPE, stderr=PIPE
        )
        self.processes.append(process)
        return process

    async def run(self, line: str, code: int = 0, stdin: str = "") -> str:
        return await ended(await self.spawn(f"shoal {line}"), code, stdin)

    def at(self, name: str) -> str:
        return f"--url {self.scheme}://{self.listen[name]} --token {self.token}"

    async def start(self, name: str) -> None:
        self.nodes[name] = await self.spawn(
            f"shoald --data-dir {name} --listen {self.listen[name]} --peer-listen {self.listen[f'peers of {name}']}"
        )
        await until(self.nodes[name].stdout, "ready")

    async def kill(self, name: str) -> None:
        self.nodes[name].kill()
        await self.nodes[name].communicate()

    async def begin(self, options: str = "") -> None:
        self.token = await self.run("tokens create --role admin --data-dir one")
        await self.start("one")
        await self.run(f"append order-1 ordered {{}} {self.at('one')} {options}")

    async def invite(self, options: str, *, first: bool = False) -> tuple[Process, str]:
        process = await self.spawn(f"shoal cluster invite {options} --listen 127.0.0.1:0 --yes")
        if first:
            await until(process.stderr, "start it again")
            await until(process.stderr, "keep a secret copy of one/shoal-ca")
            await self.kill("one")
            await self.start("one")
        assert process.stdout is not None
        line = (await process.stdout.readline()).decode().strip()
        assert line, await process.communicate()
        return process, line

    async def join(self, name: str, inviter: Process, line: str) -> str:
        process = await self.spawn(f"shoal cluster join {line} --data-dir {name} --yes")
        await until(process.stderr, f"shoald --data-dir {name}")
        await self.start(name)
        report, rest = await asyncio.gather(ended(process), ended(inviter))
        assert rest == "", "the inviter prints only the invitation"
        return report

    async def members(self, name: str) -> set[str]:
        status = json.loads(await self.run(f"cluster status --json {self.at(name)}"))
        return {member["id"] for member in status["cluster"]["members"]}


@pytest.fixture
async def boards(tmp_path: Path) -> AsyncIterator[Boards]:
    made = Boards(tmp_path)
    yield made
    for process in made.processes:
        if process.returncode is None:
            process.kill()
            print(await process.communicate())  # noqa: T201 - shown if the test fails


async def test_a_node_grows_to_three_and_a_copy_of_the_authority_replaces_it(boards: Boards) -> None:
    await boards.begin()
    assert "0 may fail" in await boards.join("two", *await boards.invite("two --data-dir one", first=True))
    assert "1 may fail" in await boards.join("three", *await boards.invite("three --data-dir one"))
    assert "inviting" not in await boards.run("tokens list --data-dir one")
    await boards.kill("one")
    await asyncio.to_thread(shutil.move, boards.root / "one/shoal-ca", boards.root / "copy")
    keys = await asyncio.to_thread(lambda: {key.parent.name for key in boards.root.rglob("*ca-key.pem")})
    assert keys == {"copy"}
    invited = await boards.invite(f"four --replace one --ca-dir copy {boards.at('two')}")
    assert "3 nodes run, and 1 may fail" in await boards.join("four", *invited)
    assert await boards.members("two") == {"two", "three", "four"}
    assert "ordered" in await boards.run(f"read order-1 {boards.at('four')}")

    # The first board was stolen, so the owner replaces the authority.
    await asyncio.to_thread(shutil.copytree, boards.root / "copy", boards.root / "stolen")
    for step in ("begin", "switch", "finish"):
        await boards.run(f"ca rotate {step} --ca-dir copy")
        for name in ("two", "three", "four"):
            if step == "switch":
                await boards.run(f"ca issue {name} --to {name}/member --ca-dir copy")
            else:
                await asyncio.to_thread(
                    shutil.copy, boards.root / "copy/ca.pem", boards.root / name / "member"
                )
    for name in ("two", "three", "four"):  # This is quicker than waiting until they notice the files.
        await boards.kill(name)
        await boards.start(name)
    await boards.run(f"append order-1 paid {{}} {boards.at('four')}")
    assert "authority" in await boards.run(f"cluster invite five --ca-dir stolen {boards.at('two')}", 2)
    await boards.join("five", *await boards.invite(f"five --ca-dir copy {boards.at('two')}"))


async def test_a_default_target_on_the_first_board_is_named_though_no_alarm_uses_it(boards: Boards) -> None:
    await boards.begin()
    url = f"http://localhost:{free_port()}"
    await boards.run(f"alarm notify {url}/topic {boards.at('one')}")
    await boards.run(f"alarm remove trouble {boards.at('one')}")
    inviter, _ = await boards.invite("two --data-dir one", first=True)
    warning = await asyncio.wait_for(until(inviter.stderr, "the default target"), 30)
    assert f"{url}/*** belongs to one board" in warning
    assert "`shoal alarm notify --help`" in warning


async def test_a_new_authority_is_refused_until_the_members_have_it_as_in_the_manual(boards: Boards) -> None:
    manual = await asyncio.to_thread(
        (Path(__file__).parents[2] / "docs/operate/cluster.md").read_text, "utf-8"
    )
    init, issue = (
        line.removeprefix("sudo shoal ") for line in manual.splitlines() if "sudo shoal ca " in line
    )
    await boards.begin()
    assert "trouble problem" in await boards.join(
        "two", *await boards.invite("two --data-dir one", first=True)
    )
    await asyncio.to_thread(shutil.rmtree, boards.root / "one/shoal-ca")
    await boards.run(init.replace("/var/lib/shoal", "two"))
    options = f"three --replace one --data-dir two {boards.at('two')}"
    assert "A lost authority" in await boards.run(f"cluster invite {options}", 2)
    assert not await asyncio.to_thread((boards.root / "two/shoal-ca/settings.json").exists)
    await boards.run(f"alarm set trouble problem --notify http://127.0.0.1:{free_port()} {boards.at('two')}")
    await asyncio.to_thread(shutil.copytree, boards.root / "two/shoal-ca", boards.root / "one/shoal-ca")
    for name in ("one", "two"):
        await boards.run(issue.replace("/var/lib/shoal", name))
        await boards.kill(name)
        await boards.start(name)
    assert "alarm" not in await boards.join("three", *await boards.invite(options))
    assert "ordered" in await boards.run(f"read order-1 {boards.at('three')}")


async def test_a_board_with_a_new_card_and_a_running_first_board_are_replaced(boards: Boards) -> None:
    await boards.begin()
    await boards.join("two", *await boards.invite("two --data-dir one", first=True))
    await boards.join("three", *await boards.invite("three --data-dir one"))
    await boards.kill("two")
    assert "1 may fail" in await boards.join("card", *await boards.invite("two --replace two --data-dir one"))
    report = await boards.join("four", *await boards.invite("four --replace one --data-dir one"))
    assert "3 nodes run, and 1 may fail" in report
    assert await boards.members("three") == {"two", "three", "four"}
    assert "inviting" not in await boards.run(f"tokens list {boards.at('three')}")


async def test_only_an_unaltered_unused_invitation_admits_and_an_interrupted_join_continues(
    boards: Boards,
) -> None:
    await boards.begin()
    inviter, line = await boards.invite("two --data-dir one", first=True)
    real = read_invitation(line)
    join_token = read_token(await boards.run("ca join-tokens create two --ca-dir one/shoal-ca"))
    for altered, code, why in (
        (replace(real, secret=join_token.secret), 6, "was altered"),
        (replace(real, node_id="other"), 6, "name in this invitation"),
        (replace(real, fingerprint=bytes(32)), 5, "nothing was sent"),
    ):
        assert why in await boards.run("cluster join --data-dir other", code, write_invitation(altered))
    interrupted = await boards.spawn(f"shoal cluster join {line} --data-dir two")
    await until(interrupted.stderr, "waiting for two")
    interrupted.kill()
    await interrupted.communicate()
    assert "another board has used" in await boards.run("cluster join - --data-dir other", 6, line)
    report = await boards.join("two", inviter, line)
    assert await boards.run(f"cluster join {line} --data-dir two") == report
    assert "was used or has expired" in await boards.run(f"cluster join {line} --data-dir other", 5)
    assert await boards.members("one") == {"one", "two"}


async def test_an_invitation_needs_consent_and_an_admin_and_expires(boards: Boards) -> None:
    await boards.begin()
    assert "--yes" in await boards.run("cluster invite two --data-dir one", 2, "n\n")
    assert not await asyncio.to_thread((boards.root / "one/member").exists)
    inviter, line = await boards.invite("two --data-dir one --minutes 0.001", first=True)
    assert "expired" in await ended(inviter, 5)
    assert "expired" in await boards.run(f"cluster join {line} --data-dir two", 5)
    boards.token = await boards.run("tokens create --role read --data-dir one")
    remote = f"cluster invite two --ca-dir one/shoal-ca --listen 127.0.0.1:0 {boards.at('one')}"
    assert "admin" in await boards.run(remote, 6)
    _, line = await boards.invite("two --data-dir one")
    await boards.kill("one")
    assert "on the new board" in await boards.run(f"cluster join {line} --data-dir one --yes", 6)


async def test_the_first_node_keeps_its_certificate_and_a_joiner_keeps_its_events_aside(
    boards: Boards,
) -> None:
    former = await boards.run("tokens create --role admin --data-dir two")
    own = f"--url http://{boards.listen['two']} --token {former}"
    await boards.start("two")
    await boards.run(f"append own-1 measured {{}} {own}")
    await boards.kill("two")
    await boards.run("ca init --cluster-id home")
    await boards.run("ca issue board-1 --to tls")
    boards.first["SHOAL_TLS_DIR"], boards.scheme = "tls", "https"
    await boards.begin("--ca-file shoal-ca/ca.pem")
    inviter, line = await boards.invite("two --data-dir one", first=True)
    await until(inviter.stderr, "one/shoal-ca/clients.pem")
    assert "nothing was changed" in await boards.run("cluster join --data-dir two", 2, line)
    await boards.join("two", inviter, line)
    assert "ordered" in await boards.run(f"read order-1 {boards.at('one')} --ca-file shoal-ca/ca.pem")
    assert "ordered" in await boards.run(f"read order-1 {boards.at('two')} --ca-file one/shoal-ca/ca.pem")
    both = f"{boards.at('one')} --ca-file one/shoal-ca/clients.pem"
    (finding,) = json.loads(await boards.run(f"cluster status --json {both}"))["findings"]
    assert "shoal cluster invite" in finding["do"]
    boards.token = former
    await boards.run(f"read order-1 {boards.at('two')} --ca-file one/shoal-ca/ca.pem", 6)
    boards.scheme, aside = "http", f"two/before-join-{read_invitation(line).id}"
    await boards.start(aside)
    assert "measured" in await boards.run(f"read own-1 {boards.at(aside)}")


async def test_one_file_verifies_all_boards_of_a_node_that_signs_its_own_certificate(boards: Boards) -> None:
    boards.first |= {"SHOAL_HTTP_TLS": "auto"}
    boards.others = {"SHOAL_HTTP_TLS": "auto"}
    await boards.start("two")  # It makes an authority of its own.
    await boards.kill("two")
    await boards.begin()
    await asyncio.to_thread(shutil.copy, boards.root / "one/https-ca.pem", boards.root / "first.pem")
    await boards.join("two", *await boards.invite("two --data-dir one", first=True))
    boards.others, boards.scheme = {}, "https"
    await boards.join("three", *await boards.invite(f"three --ca-dir one/shoal-ca {boards.at('two')}"))
    status = json.loads(await boards.run(f"cluster status --json {boards.at('three')} --ca-file first.pem"))
    assert status["findings"] == []
    assert {each["url"] for each in status["cluster"]["members"]} == {
        f"https://{boards.listen[name]}" for name in ("one", "two", "three")
    }


async def test_a_board_with_its_own_certificate_gives_that_up_for_a_plain_cluster(boards: Boards) -> None:
    boards.others = {"SHOAL_HTTP_TLS": "auto"}
    await boards.begin()
    await boards.join("two", *await boards.invite("two --data-dir one", first=True))
    status = json.loads(await boards.run(f"cluster status --json {boards.at('one')}"))
    assert {each["url"].partition(":")[0] for each in status["cluster"]["members"]} == {"http"}


async def test_after_an_unused_invitation_the_node_can_be_restored_and_salvaged(
    boards: Boards, monkeypatch: pytest.MonkeyPatch
) -> None:
    await boards.begin()
    inviter, _ = await boards.invite("two --data-dir one", first=True)
    inviter.kill()
    await inviter.communicate()
    assert "last admin" in await boards.run(f"tokens revoke {token_id(boards.token)} {boards.at('one')}", 2)
    await boards.run(f"backup monday.shoal {boards.at('one')}")
    await boards.kill("one")
    await boards.run("salvage --data-dir one --to salvaged")
    monkeypatch.setattr(service_restore, "installed_config", lambda _: Board(boards.root / "one").config())
    restore = await asyncio.to_thread(service_restore.ServiceRestore, System(boards.root, running=False))
    await asyncio.to_thread(restore.run, [boards.root / "monday.shoal"], None, lambda _: None)
    for name in ("one", "salvaged"):
        await boards.start(name)
        assert "ordered" in await boards.run(f"read order-1 {boards.at(name)}")
    await boards.join("two", *await boards.invite("two --data-dir one"))
