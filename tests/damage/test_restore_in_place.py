"""`shoal restore --url` and `--service` replace the data of a node that keeps its identity and its tokens."""

from __future__ import annotations

import hashlib
import json
import shutil
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import count
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from msgspec import UNSET

import shoal.sync
from shoal import ANY_VERSION, NewEvent
from shoal.config import Config
from shoal.errors import DiskFull, InvalidRequest, StorageError
from shoal.firmware.device import StartRestore
from shoal.salvage.directory import DamagedDirectory
from shoal.security import backup_key
from shoal.security.backup_key import read_key, save_key
from shoal.security.tokens import TokenFile, find
from shoal.storage.backups.selection import select
from shoal.storage.transfer.backup_file import BackupFile, BackupWriter, Foot
from shoal_device.salvage import job
from shoal_device.salvage.orders import SalvageOrders
from shoal_host.admin.data_owner import owner_of
from shoal_host.local import service, service_restore
from tests.damage.worn_store import EVENTS, contents, make_store
from tests.support.fixtures.board_files import publish
from tests.support.fixtures.cli import run
from tests.support.processes.supervised_board import CLUSTER_ID, NODE_ID, SupervisedBoard
from tests.support.waiting import equal_to, eventually_sync

FORMER, RESTORED = ["oven"], ["freezer"]
FORMER_KEY, RESTORED_KEY = "a" * 64, "b" * 64


class PowerCut(BaseException):
    """Ends a restore at once."""


class Fuse:
    """Cuts the power before the call number `left` of the module's named functions."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, module: object) -> None:
        self.left = 0
        for name in ("write_durably", "move_durably", "sync_directory", "exchange", "copy_kept_files"):
            monkeypatch.setattr(module, name, self._before(getattr(module, name)))
        monkeypatch.setattr("shoal.system.node_files.move_durably", module.move_durably)
        monkeypatch.setattr(backup_key, "write_durably", module.write_durably)

    def _before(self, function: Callable) -> Callable:
        def call(*arguments):
            self.left -= 1
            if self.left == 0:
                raise PowerCut
            return function(*arguments)

        return call


@pytest.fixture(scope="module")
def backup(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("made")
    make_store(directory / "dead", directory / "dead.shoal")
    make_store(directory / "own", directory / "own.shoal", "oven", node_id=NODE_ID, cluster_id=CLUSTER_ID)
    return directory / "dead.shoal"


@pytest.fixture
def board(backup: Path) -> Iterator[SupervisedBoard]:
    with TemporaryDirectory() as root:  # pytest's own paths are too long for a socket
        made = SupervisedBoard(Path(root))
        shutil.copytree(backup.with_name("own"), made.paths.store, dirs_exist_ok=True)
        yield made
        made.power_off()


def streams_in(data_dir: Path) -> list[str]:
    with shoal.sync.open(data_dir=data_dir) as store:
        return [name for name in FORMER + RESTORED if store.streams.get_version(name) == EVENTS - 1]


def install(root: Path, backup: Path) -> Path:
    shutil.copytree(Path(service.__file__).with_name("units"), root / "etc/systemd/system")
    return shutil.copytree(backup.with_name("own"), root / "var/lib/shoal")


def restore_service(root: Path, backup: Path, answer: str = "y\n", *options: str):
    return run("restore", str(backup), "--service", "--root", str(root), *options, stdin=answer)


def order(board: SupervisedBoard, content: bytes, order_id: str = "1", key=UNSET) -> SalvageOrders:
    orders, sha256, size = SalvageOrders(board.paths), hashlib.sha256(content).hexdigest(), len(content)
    orders.backups.write(sha256, f"bytes 0-{size - 1}/{size}", content)
    orders.start_restore(StartRestore(order_id, (size,), sha256, key), publish(board.paths), None)
    return orders


@pytest.mark.slow
def test_a_service_keeps_its_names_keys_tokens_and_former_data(
    tmp_path: Path, backup: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert "service install" in restore_service(tmp_path, backup).stderr
    data, calls = install(tmp_path, backup), []
    monkeypatch.setattr(service_restore.ServiceRestore, "_systemctl", lambda _, action: calls.append(action))
    token, former = TokenFile(data).add("read"), owner_of(data)
    (data / "key.pem").write_text("key")
    before = contents(data)
    assert "nothing was changed" in restore_service(tmp_path, backup, "").stderr
    assert contents(data) == before
    assert "set these again" in restore_service(tmp_path, backup).stderr
    assert calls == ["stop", "start"]
    assert (owner_of(data).node_id, owner_of(data).cluster_id) == (NODE_ID, CLUSTER_ID)
    assert owner_of(data).incarnation != former.incarnation
    assert (data / "key.pem").exists()
    for directory, streams in ((data, RESTORED), (data / "before-restore-1", FORMER)):
        assert find(TokenFile(directory).tokens(), token)
        assert streams_in(directory) == streams


@pytest.mark.parametrize("source", ["latest", "earlier", "file"])
def test_going_back_in_time_is_explained_before_the_question(
    tmp_path: Path, backup: Path, source: str
) -> None:
    install(tmp_path, backup)
    (stick := tmp_path / "my stick").mkdir()
    (stick / "shoal-archive").touch()
    times = []
    for _ in range(2):
        with shoal.sync.open(data_dir=tmp_path / "data", config=Config(backup_dir=stick)) as store:
            store.streams.append("door", ANY_VERSION, [NewEvent("opened", {})])
        times.append(str(select(stick).made_us))
    options = ("--until", times[0]) if source == "earlier" else ()
    said, question, _ = restore_service(
        tmp_path, backup if source == "file" else stick, "n\n", *options
    ).stderr.partition("[y/N]")
    assert question
    words = (
        "deletes, erasures, alarms, policies",
        "subscriptions",
        "stop all writers and consumers",
        "--reuse-ids",
    )
    assert {each in said for each in words} == {source != "latest"}
    assert ("\n  shoal export later.jsonl --backup '" in said) == (source == "earlier")


def test_a_member_of_a_cluster_is_refused(
    tmp_path: Path, backup: Path, board: SupervisedBoard, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(DamagedDirectory, "role", "member")
    install(tmp_path, backup)
    assert "several nodes" in restore_service(tmp_path, backup).stderr
    with pytest.raises(InvalidRequest, match="several nodes"):
        order(board, backup.read_bytes())


def test_the_url_never_comes_from_the_environment(
    backup: Path, board: SupervisedBoard, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SHOAL_URL", board.url)
    assert "give either" in run("restore", str(backup), "--yes").stderr
    assert "does not go with" in run("restore", str(backup), "--url", board.url, "--node-id", "a").stderr


def test_a_card_keeps_its_data_if_the_backup_is_damaged_or_too_large(
    board: SupervisedBoard, backup: Path
) -> None:
    before, orders = contents(board.paths.store), order(board, backup.read_bytes()[:-1])
    job.carry_out(board.paths, lambda *_: None)
    assert orders.status(publish(board.paths), of_restore=True).state == "failed"
    assert contents(board.paths.store) == before
    with pytest.raises(DiskFull, match="larger one"):
        orders.start_restore(StartRestore("2", (2**60,)), publish(board.paths), None)


@pytest.mark.slow
def test_a_service_survives_a_power_cut_at_any_step(
    tmp_path: Path, backup: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    save_key(tmp_path / "key", RESTORED_KEY)
    fuse = Fuse(monkeypatch, service_restore)
    for step in count(1):
        root = tmp_path / "root"
        data, key = install(root, backup), root / "etc/shoal/backup-key"
        save_key(key, FORMER_KEY)
        fuse.left = step
        with suppress(PowerCut), monkeypatch.context() as patch:
            patch.setattr(service_restore.ServiceRestore, "_discard_new", lambda _: None)
            restore_service(root, backup, "y\n", "--key-file", str(tmp_path / "key"))
            break
        starts = False
        with suppress(StorageError):  # a node may refuse to start, but never starts on a mixture
            assert (streams_in(data), read_key(key)) == (FORMER, FORMER_KEY)
            starts = True
        # Without --key-file, this adopts the key only by finishing the interrupted restore.
        assert restore_service(root, backup).exit_code == 0
        assert (streams_in(data), streams_in(data / "before-restore-1")) == (RESTORED, FORMER)
        if not starts:
            assert (read_key(key), read_key(data / "before-restore-1/backup-key")) == (
                RESTORED_KEY,
                FORMER_KEY,
            )
        shutil.rmtree(root)
    assert step > 8


@pytest.mark.slow
def test_a_card_finishes_after_a_power_cut_at_any_step(
    board: SupervisedBoard, backup: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    paths, fuse = board.paths, Fuse(monkeypatch, job)
    for step in count(1):
        save_key(paths.backup_key, FORMER_KEY)
        before, orders = contents(paths.store), order(board, backup.read_bytes(), str(step), RESTORED_KEY)
        fuse.left = step
        with suppress(PowerCut):
            job.carry_out(paths, lambda *_: None)
            break
        if contents(paths.store) == before:  # the job may give up now
            assert read_key(paths.backup_key) == FORMER_KEY
        if paths.salvage_order.exists():
            job.carry_out(paths, lambda *_: None)
        assert orders.status(publish(paths), of_restore=True).state == "done"
        assert contents(paths.before_restore(str(step))) == before | {
            Path("backup-key"): f"{FORMER_KEY}\n".encode()
        }
        assert read_key(paths.backup_key) == RESTORED_KEY
        assert find(TokenFile(paths.store).tokens(), board.token)
    assert step > 6
    assert streams_in(paths.store) == RESTORED


@pytest.mark.slow
def test_a_running_card_is_restored_from_a_file_and_from_a_directory(
    board: SupervisedBoard, backup: Path, tmp_path: Path
) -> None:
    def command(*arguments: object, token: str = board.token):
        return run(*map(str, arguments), "--url", board.url, "--token", token)

    limited = TokenFile(board.paths.store).add("admin", streams=["freezer"])
    board.power_on()
    eventually_sync(lambda: command("device", "disk").exit_code, equal_to(0), details=board.logs)
    with shoal.sync.connect(board.url, token=board.token) as store:
        for _ in range(3):
            store.streams.append("door", ANY_VERSION, [NewEvent("opened", {})])
            assert command("backup", tmp_path).exit_code == 0
    assert command("restore", backup, "--yes", token=limited).exit_code != 0
    assert "nothing was changed" in command("restore", backup).stderr
    assert not board.paths.salvage.exists()
    for source, versions in ((backup, [EVENTS - 1, -1]), (tmp_path, [-1, 2])):
        result = command("restore", source, "--yes", "--json")
        assert result.exit_code == 0, result.output + board.logs()
        assert json.loads(result.stdout)["node_id"] == NODE_ID
        with shoal.sync.connect(board.url, token=board.token) as store:
            assert [store.streams.get_version(name) for name in ("freezer", "door")] == versions
            store.streams.append("after", ANY_VERSION, [NewEvent("restored", {})])
        assert find(TokenFile(board.paths.store).tokens(), limited)


@pytest.mark.slow
def test_a_card_is_not_replaced_by_the_backup_of_a_cluster_in_silence(
    board: SupervisedBoard, backup: Path, tmp_path: Path
) -> None:
    file, writer = BackupFile(backup), BackupWriter()
    parts = [writer.head(file.head), *map(writer.chunk, file.chunks())]
    (tmp_path / "three").write_bytes(
        b"".join(parts) + writer.foot(Foot(file.foot.index, file.foot.stores, 3))
    )
    access = ("--url", board.url, "--token", board.token)
    board.power_on()
    eventually_sync(lambda: run("device", "disk", *access).exit_code, equal_to(0), details=board.logs)
    for options, exit_code in (((), 1), (("--yes",), 0)):
        result = run("restore", str(tmp_path / "three"), *access, *options)
        assert (result.exit_code, "shoal cluster invite --replace" in result.stderr) == (exit_code, True)
