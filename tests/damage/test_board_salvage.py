"""A board salvages its own data: the order, the job, and `shoal device salvage` against real processes."""

from __future__ import annotations

import asyncio
import errno
import json
import os
import shutil
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from urllib.error import HTTPError

import msgspec
import pytest
from click.testing import CliRunner

from shoal.errors import AlreadyExists, DiskFull, InvalidRequest, NotFound, StorageError
from shoal.firmware.device import StartSalvage
from shoal.firmware.update import Firmware, UpdateStatus
from shoal.salvage import run as library
from shoal.security.tokens import TokenFile, find, token_id
from shoal.storage import node_setup
from shoal.storage.verify import verify
from shoal_device.salvage import job
from shoal_device.salvage.orders import SalvageOrders
from shoal_host.admin import board_job
from shoal_host.admin.device_client import DeviceClient
from shoal_host.group import main
from tests.damage.worn_store import EVENTS, contents, database_of, make_store, zero_a_page
from tests.support.backup_directories import one_round
from tests.support.fixtures.board_files import publish
from tests.support.fixtures.cli import run
from tests.support.fixtures.nodes import opened, small
from tests.support.processes.shoald import running
from tests.support.processes.supervised_board import CLUSTER_ID, NODE_ID, SupervisedBoard
from tests.support.waiting import anything, equal_to, eventually_sync


class PowerCut(BaseException):
    """Ends the job without giving it a chance to tidy up."""


@pytest.fixture(scope="module")
def original(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("original")
    make_store(directory / "data", directory / "monday.shoal", node_id=NODE_ID, cluster_id=CLUSTER_ID)
    return directory


@pytest.fixture
def board(original: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[SupervisedBoard]:
    monkeypatch.setattr(board_job, "POLL_S", 0.1)
    monkeypatch.setattr(board_job, "SILENCE_S", 40)
    monkeypatch.setattr(board_job, "START_S", 40)
    with TemporaryDirectory() as root:  # pytest's own paths are too long for a socket
        board = SupervisedBoard(Path(root))
        shutil.copytree(original / "data", board.paths.store, dirs_exist_ok=True)
        try:
            yield board
        finally:
            board.power_off()


def order(board: SupervisedBoard, **changes) -> SalvageOrders:
    orders = SalvageOrders(board.paths)
    request = msgspec.structs.replace(StartSalvage("first", token_id(board.token)), **changes)
    orders.start(request, publish(board.paths), None)
    return orders


def carry_out(board: SupervisedBoard) -> None:
    job.carry_out(board.paths, lambda *_: None)


def test_a_refused_request_leaves_the_node_running(
    board: SupervisedBoard, monkeypatch: pytest.MonkeyPatch
) -> None:
    paths, request = board.paths, StartSalvage("first", token_id(board.token))
    with pytest.raises(InvalidRequest, match="lock you out"):
        order(board, token_id=token_id(TokenFile(paths.store).add("append")))
    with pytest.raises(NotFound, match="upload it first"):
        order(board, backups=("0" * 64,))
    with pytest.raises(StorageError, match="read-only"):
        SalvageOrders(paths).start(request, publish(paths, data="read-only"), None)
    with pytest.raises(InvalidRequest, match="ota confirm"):
        SalvageOrders(paths).start(
            request, publish(paths), UpdateStatus("trying", Firmware("2", 4), None, None, ())
        )
    with (paths.store / "large").open("wb") as sparse:
        sparse.truncate(shutil.disk_usage(paths.data).total)
    with pytest.raises(DiskFull, match="new copy"):
        order(board)
    (paths.store / "large").unlink()
    monkeypatch.setattr(library, "role_of", lambda _: "member")
    monkeypatch.setattr(node_setup, "role_in", lambda *_: "member")
    with pytest.raises(InvalidRequest, match=r"--alone.*replace this member.*flash a new card"):
        order(board)
    order(board, alone=True, check_only=True)
    assert not paths.salvage_order.exists()


@pytest.mark.slow
def test_a_repeated_request_starts_nothing_and_the_damaged_directory_stays_until_it_is_deleted(
    board: SupervisedBoard,
) -> None:
    orders = order(board)
    order(board)
    for refused in (orders.delete_damaged, lambda: order(board, id="second")):
        with pytest.raises(AlreadyExists, match="is running"):
            refused()
    carry_out(board)
    order(board)
    with pytest.raises(AlreadyExists, match="--delete-damaged"):
        order(board, id="second")
    assert not board.paths.salvage_order.exists()
    orders.delete_damaged()
    assert not board.paths.damaged_store.exists()
    assert order(board, id="second").status(publish(board.paths)).state == "running"


@pytest.mark.slow
def test_a_power_cut_at_any_step_leaves_one_whole_store_and_the_job_finishes_later(
    board: SupervisedBoard, monkeypatch: pytest.MonkeyPatch
) -> None:
    paths, left = board.paths, 0
    lost = zero_a_page(paths.store)
    damaged = contents(paths.store)

    def cutting(function: Callable) -> Callable:
        def call(*arguments):
            nonlocal left
            if (left := left - 1) == 0:
                raise PowerCut
            return function(*arguments)

        return call

    for name in ("write_durably", "move_durably", "sync_directory", "_remove", "exchange", "salvage"):
        monkeypatch.setattr(job, name, cutting(getattr(job, name)))
    for step in range(1, 100):
        orders, left = order(board), step
        try:
            carry_out(board)
        except PowerCut:
            assert contents(paths.store) == damaged or verify(paths.store).ok
        else:
            break
        if paths.salvage_order.exists():
            carry_out(board)
        assert contents(paths.damaged_store) == damaged
        assert verify(paths.store).ok
        report = orders.status(publish(paths)).report
        assert report["stores"][0]["lost"] == [{"stream": "freezer", "first": lost[0], "last": lost[-1]}]
        shutil.rmtree(paths.store)
        paths.damaged_store.rename(paths.store)
        orders.delete_damaged()
    assert 8 < step < 99


def test_a_job_that_keeps_crashing_gives_the_board_its_node_back(board: SupervisedBoard) -> None:
    def crash(*_: object) -> None:
        raise PowerCut

    orders, before = order(board), contents(board.paths.store)
    for _ in range(job.MAX_STARTS):
        with pytest.raises(PowerCut):
            job.carry_out(board.paths, crash)
    job.carry_out(board.paths, crash)
    status = orders.status(publish(board.paths))
    assert (status.state, "interrupted 5 times" in status.error) == ("failed", True)
    assert os.listdir(board.paths.salvage) == ["result.json"]  # noqa: PTH208 - the names are wanted
    assert contents(board.paths.store) == before


@pytest.mark.slow
def test_a_card_that_fills_up_gets_its_space_and_its_node_back(board: SupervisedBoard) -> None:
    def full(step: str, *_: int) -> None:
        if step.startswith("verifying"):
            raise OSError(errno.ENOSPC, "No space left on device")

    orders, before = order(board), contents(board.paths.store)
    job.carry_out(board.paths, full)
    assert "no space" in orders.status(publish(board.paths)).error
    assert list(board.paths.salvage.iterdir()) == [board.paths.salvage_result]
    assert contents(board.paths.store) == before


@pytest.mark.slow
def test_only_the_requests_token_survives_if_the_tokens_are_dropped(
    board: SupervisedBoard, monkeypatch: pytest.MonkeyPatch
) -> None:
    def dropping(damaged, target, *rest):
        report = library.salvage(damaged, target, *rest)
        TokenFile(target.data_dir).path.unlink()
        return report

    monkeypatch.setattr(job, "salvage", dropping)
    TokenFile(board.paths.store).add("admin")
    order(board)
    carry_out(board)
    tokens = TokenFile(board.paths.store).tokens()
    assert tokens == (find(tokens, board.token),)


def shoal(board: SupervisedBoard, *arguments: object, code: int, url: str = "", token: str = ""):
    target = ("--url", url or board.url, "--token", token or board.token)
    result = CliRunner().invoke(main, (*map(str, arguments), *target), catch_exceptions=False)
    assert result.exit_code == code, result.output + board.logs()
    return result


def until_responding(board: SupervisedBoard, url: str) -> None:
    eventually_sync(
        lambda: run("device", "status", "--url", url, "--token", board.token).exit_code,
        equal_to(0),
        details=board.logs,
    )


@pytest.mark.slow
def test_a_running_board_is_salvaged_through_a_power_cut(
    board: SupervisedBoard, monkeypatch: pytest.MonkeyPatch
) -> None:
    lost, keys = zero_a_page(board.paths.store), contents(board.paths.keys)
    weak = TokenFile(board.paths.store).add("append")
    board.power_on()
    until_responding(board, board.url)
    shoal(board, "append", "freezer", "measured", '{"n":600}', code=0)
    shoal(board, "device", "salvage", token=weak, code=6)
    shoal(board, "device", "salvage", "--report", code=4)
    with monkeypatch.context() as patch:
        get = DeviceClient.get
        patch.setattr(DeviceClient, "get", lambda self, path, shape: get(self, path and "/unknown", shape))
        assert "version 1.0, is too old" in shoal(board, "device", "salvage", code=1).stderr
    with ThreadPoolExecutor() as pool:
        command = pool.submit(shoal, board, "device", "salvage", code=7)
        eventually_sync(lambda: board.paths.salvaged_store.exists() or command.done(), details=board.logs)
        board.power_off()
        board.power_on()
        result = command.result()
    assert f"lost: stream freezer, versions {lost[0]} to {lost[-1]}\n" in result.stdout
    assert "The node is running again." in result.stderr
    assert shoal(board, "device", "salvage", "--report", code=7).stdout == result.stdout
    shoal(board, "append", "freezer", "measured", '{"n":601}', token=weak, code=0)
    events = json.loads(shoal(board, "read", "freezer", "--count", 1000, "--json", code=0).stdout)["events"]
    assert [event["data"].get("n") for event in events] == [
        None if n in lost else n for n in range(EVENTS + 2)
    ]
    assert contents(board.paths.keys) == keys
    assert board.paths.damaged_store.exists()
    shoal(board, "device", "salvage", "--delete-damaged", code=0)
    assert not board.paths.damaged_store.exists()


@pytest.mark.slow
def test_a_board_whose_node_cannot_start_is_salvaged_with_a_backup(
    board: SupervisedBoard, original: Path
) -> None:
    zero_a_page(board.paths.store)
    with database_of(board.paths.store).open("r+b") as file:
        file.write(bytes(100))
    board.power_on()
    until_responding(board, board.repair_url)
    shoal(board, "device", "salvage", url=board.repair_url, token="unknown", code=6)
    assert "`shoal device salvage`" in shoal(board, "device", "logs", url=board.repair_url, code=0).stdout
    worn = board.paths.root / "worn.shoal"  # only its digest is damaged, so it still has every event
    worn.write_bytes((original / "monday.shoal").read_bytes()[:-4] + b"worn")
    backup = ("--backup", worn)
    document = json.loads(
        shoal(board, "device", "salvage", *backup, "--json", url=board.repair_url, code=0).stdout
    )
    assert (document["store_ready"], document["stores"][0]["events"]) == (True, EVENTS)
    assert not board.paths.salvage_backups.exists()
    assert '"n":50' in shoal(board, "read", "freezer", "--count", 1000, "--json", code=0).stdout


@pytest.mark.slow
def test_a_board_that_becomes_a_new_node_starts_with_its_certificate_and_locks_nobody_out(
    board: SupervisedBoard,
) -> None:
    (board.paths.store / "CACHE").write_text(
        CLUSTER_ID
    )  # like a member, a cache loses its identity and its tokens
    other = TokenFile(board.paths.store).add("admin")
    board.power_on()
    until_responding(board, board.repair_url)
    assert "--alone" in shoal(board, "device", "salvage", url=board.repair_url, code=2).stderr
    result = shoal(board, "device", "salvage", "--alone", url=board.repair_url, code=7)
    assert f"new single node: {NODE_ID} of cluster {CLUSTER_ID}" in result.stdout
    assert "Only the token that started the salvage" in result.stdout
    shoal(board, "append", "freezer", "measured", "{}", code=0)
    shoal(board, "streams", token=other, code=6)
    until_responding(board, board.url)


@pytest.mark.slow
def test_a_real_member_is_salvaged_only_with_alone_and_then_takes_appends_by_itself(
    board: SupervisedBoard, tmp_path: Path
) -> None:
    with running(tmp_path, NODE_ID, "second", "third") as (member, *_):
        # The read fails until the cluster has a leader.
        eventually_sync(
            partial(member.call, "GET", "/v1/streams?consistency=linearizable"), anything, ignoring=HTTPError
        )
        member.call("POST", "/v1/streams/freezer", [{"event_type": "measured", "data": {"n": 50}}])
    for name in ("db", "journal"):
        shutil.rmtree(board.paths.store / name)
        shutil.copytree(member.data_dir / name, board.paths.store / name)
    board.power_on()
    until_responding(board, board.repair_url)
    assert "--alone" in shoal(board, "device", "salvage", url=board.repair_url, code=2).stderr
    result = shoal(board, "device", "salvage", "--alone", url=board.repair_url, code=7)
    assert f"new single node: {NODE_ID} of cluster {CLUSTER_ID}" in result.stdout
    (event,) = json.loads(shoal(board, "read", "freezer", "--json", code=0).stdout)["events"]
    assert event["data"] == {"n": 50}
    shoal(board, "append", "freezer", "measured", "{}", code=0)


@pytest.mark.slow
@pytest.mark.parametrize("disk", ["mounted", "mounted late", "missing", "not approved"])
def test_the_approved_disk_fills_the_gaps(board, monkeypatch, disk):
    paths, stick = board.paths, board.paths.root / "stick"

    async def back_up():
        async with opened(small(paths.store)) as node:
            await one_round(node, stick)

    def mount():
        if stick.exists():
            paths.disk.mkdir(exist_ok=True)
            stick.rename(paths.disk_backups)

    stick.mkdir()
    asyncio.run(back_up())
    zero_a_page(paths.store)
    if disk != "not approved":
        paths.disk_approval.write_text("{}")
    if disk in {"mounted", "not approved"}:
        mount()
    monkeypatch.setattr(job, "DISK_WAIT_S", 2)
    order(board)
    job.carry_out(paths, lambda step, *_: disk == "mounted late" and "USB disk" in step and mount())
    report = json.loads(paths.salvage_result.read_text())["report"]
    notes = " ".join(report["notes"])
    assert (report["stores"][0]["events"] == EVENTS) == ("were used" in notes) == ("mounted" in disk)
    assert ("Warning: the node's own backups" in notes) == (disk == "missing")
