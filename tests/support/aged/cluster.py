"""What an operator has of a cluster: boards, an authority, tokens, and a record of what was acknowledged."""

from __future__ import annotations

import copy
import json
import os
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import chdir, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from typing import Any

from click.testing import CliRunner

import shoal.sync
from shoal import ANY_VERSION, NewEvent
from shoal_host.group import main
from shoal_host.local.cluster_layout import free_ports
from tests.support.aged.boards import PATIENCE_S, Board, NotYet, expect
from tests.support.released.build import environ_of
from tests.support.waiting import anything, eventually_sync

CLUSTER_ID = "reef"
STREAMS = ("kitchen", "garden", "log")
EVENTS_AN_APPEND = 10


@dataclass
class Cluster:
    """A cluster as its operator expects it to be. `tests.support.aged.checks` compares that with the nodes."""

    home: Path
    segment_bytes: int
    release: Path | None
    """The release of the `shoal` command and of new boards. None is today's code."""
    boards: list[Board] = field(default_factory=list)
    roles: dict[str, str] = field(default_factory=dict)
    """Maps each member to `voter`, `learner` or `witness`."""
    events: dict[tuple[str, int], str] = field(default_factory=dict)
    """Maps the stream and version of each acknowledged event that must still exist to its text."""
    snapshots: dict[str, int] = field(default_factory=dict)
    checkpoint: int = 0
    token: str = ""
    first_read_token: dict[str, Any] = field(default_factory=dict)
    """A valid token that the founder has too."""
    valid_tokens: list[str] = field(default_factory=list)
    revoked_tokens: list[str] = field(default_factory=list)
    removed: list[Board] = field(default_factory=list)
    """The boards that were removed, and still have their data."""
    retired_keys: dict[str, str] = field(default_factory=dict)
    """Maps a member to the directory below `home` that has keys which it used before."""
    random: Random = field(default_factory=lambda: Random(1))

    def __getitem__(self, name: str) -> Board:
        """The board that was last given this name."""
        return next(board for board in reversed(self.boards) if board.name == name)

    @property
    def ca_file(self) -> Path:
        return self.home / "shoal-ca/ca.pem"

    @property
    def running(self) -> list[Board]:
        """The members that run."""
        return [self[name] for name in self.roles if self[name].runs]

    def copy_to(self, home: Path) -> Cluster:
        """Copy the stopped cluster. The copy has the same addresses, so only one copy can run at a time."""
        shutil.copytree(self.home, home)
        made = copy.deepcopy(self)
        made.home = home
        for board in made.boards:
            board.home = home / board.home.name
        return made

    def kill(self) -> None:
        for board in self.boards:
            board.kill()

    # -- the command line ------------------------------------------------------------------------

    def _settings(self, at: Board | None) -> dict[str, str]:
        urls = " ".join(board.url for board in ([at] if at else self.running))
        trust = {"SHOAL_CA_FILE": str(self.ca_file)} if self.ca_file.exists() else {}
        return {"SHOAL_URL": urls, "SHOAL_TOKEN": self.token} | trust

    def launch(self, line: str, *, at: Board | None = None) -> subprocess.Popen[str]:
        """Start `shoal LINE`. It talks to the board `at`, or to the members that run."""
        environ = environ_of(self.release) | self._settings(at)
        command = [sys.executable, "-m", "shoal_host.cli", *shlex.split(line)]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        return subprocess.Popen(command, cwd=self.home, env=environ, text=True, **pipes)

    def run(self, line: str, *, at: Board | None = None, typed: str = "") -> subprocess.CompletedProcess[str]:
        """Run `shoal LINE`, whatever its exit code is. Today's code runs in this process, which saves its imports."""
        if self.release is None:
            unset = {name: None for name in os.environ if name.startswith("SHOAL_")}
            runner = CliRunner(env=unset | self._settings(at), catch_exceptions=False)
            with chdir(self.home):
                result = runner.invoke(main, line, input=typed, prog_name="shoal")
            return subprocess.CompletedProcess(line, result.exit_code, result.stdout, result.stderr)
        with self.launch(line, at=at) as process:
            try:
                output, errors = process.communicate(typed, timeout=PATIENCE_S)
            finally:
                process.kill()
        return subprocess.CompletedProcess(line, process.returncode, output, errors)

    def shoal(self, line: str, *, at: Board | None = None, typed: str = "") -> str:
        """Run `shoal LINE`, which must succeed, and return its output."""
        done = self.run(line, at=at, typed=typed)
        assert done.returncode == 0, f"shoal {line}: {done.stdout}{done.stderr}"
        return done.stdout

    def refused(self, line: str, *, at: Board | None = None) -> str:
        """Run `shoal LINE`, which must fail, and return its message."""
        done = self.run(line, at=at)
        assert done.returncode != 0, f"shoal {line} succeeded: {done.stdout}"
        assert "Traceback" not in done.stderr, done.stderr
        return done.stdout + done.stderr

    # -- boards ----------------------------------------------------------------------------------

    def blank_board(self, name: str, host: str = "") -> Board:
        """A further board with an empty card, by default at an address of its own."""
        number = len(self.boards) + 1
        home = self.home / f"place-{number}"
        board = Board(name, home, host or f"127.0.0.{10 + number}", *free_ports(2), release=self.release)
        board.card.mkdir(parents=True)
        self.boards.append(board)
        return board

    def new_board(self, name: str) -> Board:
        """A further board with keys."""
        board = self.blank_board(name)
        self.shoal(f"ca issue {name} --host {board.host} --to {board.tls}")
        return board

    def start(self, *boards: Board, options: str = "--bootstrap-expect 0", trusted: bool = True) -> None:
        """Start the boards with the other members as seeds, and wait until they respond."""
        settings = {
            "SHOAL_DISCOVERY_DEVICE_PORT": "0",
            "SHOAL_HTTP_TLS": "cluster",
            "SHOAL_STORAGE_COMMIT_ROWS": "100",
            "SHOAL_STORAGE_RESERVE_BYTES": "0",
            "SHOAL_STORAGE_SEGMENT_BYTES": str(self.segment_bytes),
        }
        for board in boards:
            seeds = [f"--seed={self[name].peer}" for name in self.roles if name != board.name]
            board.launch(["--mode=cluster", "--discovery=static", *seeds, *shlex.split(options)], settings)
        for board in boards if trusted else ():
            eventually_sync(
                lambda board=board: board.get("/livez", "", self.ca_file), anything, ignoring=NotYet
            )

    def get(self, board: Board, path: str) -> Any:
        """The JSON of a successful response. Raises NotYet."""
        status, body = board.get(path, board.token or self.token, self.ca_file)
        expect(status == 200, f"{board.name} responds to {path} with {body}")
        return body

    def view(self, board: Board) -> dict[str, Any]:
        return self.get(board, "/v1/cluster")

    # -- procedures that many others contain -----------------------------------------------------

    def add(self, board: Board, role: str = "voter") -> None:
        """Start an empty board, and add it."""
        self.start(board)
        self.shoal(f"cluster add {board.name} --role {role}")
        self.roles[board.name] = role

    def remove(self, name: str) -> None:
        """Remove a member, and turn it off."""
        self.shoal(f"cluster remove {name}")
        del self.roles[name]
        self.retired_keys.pop(name, None)
        self[name].kill()
        self.removed.append(self[name])

    def restore(self, files: str, board: Board) -> None:
        """Turn all boards off, and let an empty one form a new cluster from backups. The old tokens end here."""
        self.kill()
        self.shoal(
            f"restore {files} --data-dir {board.data} --node-id {board.name} --cluster-id {CLUSTER_ID}"
        )
        for removed in self.removed:
            removed.token = self.token
        self.roles, self.retired_keys = {board.name: "voter"}, {}
        self.revoked_tokens += self.valid_tokens
        self.valid_tokens = []
        self.start(board, options="")
        self.token = self.create_token(board, "admin")["token"]

    def renew_key(self, name: str) -> None:
        """Issue a new key into a member's directory, and keep the old one to try it later."""
        self.keep_old_keys(name)
        self.shoal(f"ca issue {name} --new-key --to {self[name].tls}")

    def keep_old_keys(self, name: str) -> None:
        self.retired_keys[name] = f"keys-{self.random.getrandbits(32)}"
        shutil.copytree(self[name].tls, self.home / self.retired_keys[name])

    def create_token(self, board: Board, role: str = "read") -> dict[str, Any]:
        """Create a token on a board, and return its `id` and its text, `token`."""
        made = json.loads(self.shoal(f"tokens create --role {role} --data-dir {board.data} --json"))
        self.valid_tokens.append(made["token"])
        return made

    def note_revoked(self, made: dict[str, Any]) -> None:
        self.valid_tokens.remove(made["token"])
        self.revoked_tokens.append(made["token"])

    # -- events ----------------------------------------------------------------------------------

    @contextmanager
    def client(self) -> Iterator[shoal.sync.Store]:
        urls = [board.url for board in self.running]
        options = {"token": self.token, "ca_file": self.ca_file, "timeout_ms": PATIENCE_S * 1000}
        with shoal.sync.connect(*urls, **options) as store:
            yield store

    def write(self, appends: int = 1, *, streams: tuple[str, ...] = STREAMS[:2], size: int = 20) -> None:
        """Append to the streams in turn. The events have `size` characters of random text."""
        with self.client() as store:
            for number in range(appends):
                stream = streams[number % len(streams)]
                texts = [self.random.randbytes(size // 2).hex() for _ in range(EVENTS_AN_APPEND)]
                events = [NewEvent("noted", {"text": text}) for text in texts]
                first = store.streams.append(stream, ANY_VERSION, events).version - len(texts) + 1
                for version, text in enumerate(texts, first):
                    assert (stream, version) not in self.events, "a version was assigned twice"
                    self.events[stream, version] = text

    def write_much(self, streams: tuple[str, ...] = STREAMS[:2]) -> None:
        """Append more than one message between nodes holds, and more than a compacted journal keeps."""
        self.write(30, streams=streams, size=4000)
