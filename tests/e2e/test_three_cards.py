"""Follows the manual for three cards, with real nodes that have the settings and keys of flashed cards."""

from __future__ import annotations

import re
import shlex
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from shoal.firmware.blocks import CardFile, read_record
from shoal.firmware.provisioning import Provisioning
from shoal_device.init.settings import configure_store, move_credentials
from shoal_host.local.cluster_layout import free_ports
from tests.support.fixtures.firmware import LAYOUT, board_paths, write_empty_image
from tests.support.processes.emulated_board import patiently
from tests.support.processes.shoald import clean_environ
from tests.support.waiting import containing
from tools.manual import DOCS


class Owner:
    """Types commands into a shell, and pastes each `export` line that they print."""

    def __init__(self, stack: ExitStack) -> None:
        self._stack, self._environ = stack, clean_environ()

    def run(self, line: str) -> subprocess.CompletedProcess[str]:
        command = [Path(sys.executable).with_name("shoal"), *line.split()]
        done = subprocess.run(command, env=self._environ, capture_output=True, text=True, check=False)
        if done.stdout.startswith("export "):
            self._environ |= dict(word.split("=", 1) for word in shlex.split(done.stdout)[1:])
        return done

    def succeed(self, line: str) -> str:
        """Repeat a command until it succeeds, and return all that it has printed."""
        tries = []
        patiently(
            lambda: tries.append(self.run(line)) or tries[-1].returncode == 0,
            details=lambda: tries[-1].stderr,
        )
        return tries[-1].stdout + tries[-1].stderr

    def wait_for_status(self, text: str) -> None:
        patiently(lambda: text in (said := self.run("cluster status").stdout) and "learner" not in said)

    def boot(self, name: str) -> subprocess.Popen[bytes]:
        card, paths = CardFile(Path(f"{name}.img")), board_paths(Path(name).absolute())
        move_credentials(card, LAYOUT, paths)
        configure_store(paths, read_record(card, LAYOUT.blocks["provisioning"], Provisioning))
        command = [sys.executable, "-m", "shoal", "--config", paths.store_config]
        node = self._stack.enter_context(subprocess.Popen(command, env=clean_environ()))
        self._stack.callback(node.kill)
        return node


@pytest.fixture
def owner(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Owner]:
    monkeypatch.chdir(tmp_path)
    write_empty_image(Path("image"))
    ports = free_ports(6)
    text = f'cluster = "barn"\nseeds = {[f"127.0.0.1:{port}" for port in ports[3:]]}\n'
    text += 'shoald.discovery.methods = ["static"]\n'
    for number, port, peer in zip("123", ports[:3], ports[3:], strict=True):
        text += f'[[board]]\nnode_id = "barn-{number}"\nhosts = ["127.0.0.1"]\n'
        text += f'shoald.listen = "127.0.0.1:{port}"\nshoald.peer_listen = "127.0.0.1:{peer}"\n'
    Path("barn.toml").write_text(text)
    with ExitStack() as stack:
        yield Owner(stack)


@pytest.mark.slow
def test_the_first_board_dies_and_is_replaced_under_its_own_name(owner: Owner) -> None:
    steps = re.search(r"Replace a dead board.*", (DOCS / "operate/cards.md").read_text())
    assert steps is not None
    # The first board is the hardest case, because its address comes first while its new node has no tokens.
    option, _, add = re.findall(r"`(.*?)`", steps[0].replace("barn-2", "barn-1"))
    owner.succeed("flash image card.img --provision barn.toml --count 3")
    first, second, _ = (owner.boot(f"card-{number}") for number in "123")
    owner.wait_for_status("1 may fail")
    owner.succeed("append cow-1 born {}")
    first.kill()
    owner.succeed("append cow-1 weighed {}")
    refused = owner.run("device status")
    assert (refused.returncode, "with --url" in refused.stderr) == (2, True)

    owner.succeed(f"flash image new.img --provision barn.toml {option}")
    early = owner.run(add.removeprefix("shoal "))
    assert "wait until the board has started" in early.stderr
    owner.boot("new")
    patiently(lambda: owner.run("cluster status").stdout, containing("barn-1 was wiped"))
    added = owner.run(add.removeprefix("shoal "))
    assert (added.returncode, "is down" in added.stderr) == (0, False), added.stderr
    owner.wait_for_status("2 needed, 3 alive, 1 may fail")
    second.kill()
    owner.succeed("append cow-1 sold {}")
    assert re.search("born.*weighed.*sold", owner.succeed("read cow-1"), re.DOTALL)
