"""`shoal import` refills a site from its centre, and gives a centre a site's events ahead of the site's output."""

from __future__ import annotations

import asyncio
import json
import os
from itertools import groupby
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest
from click.testing import CliRunner

from shoal import ANY_VERSION, NewEvent, connect
from shoal.base.tagged import Sum
from shoal.errors import BeginningRemoved
from shoal.model.event_copies import encode_copies
from shoal.security.tokens import TokenFile
from shoal.store.transfer import importing
from shoal.store.transfer.export_file import DeletedStreams, Header, Writer
from shoal.types import Event, EventFilter, Query, QueryItem, StreamWrite
from shoal_host.group import main
from tests.integration.cli.test_export_and_import import ODD, Board, file, new, old  # noqa: F401 - fixtures
from tests.support.fixtures.http_node import running_node
from tests.support.waiting import eventually

# ruff: noqa: F811 - the arguments are the imported fixtures
pytestmark = pytest.mark.asyncio(loop_scope="module")

ADD = ("--add-prefix", "k1/")
REMOVE = ("--remove-prefix", "k1/")


@pytest.fixture(autouse=True)
def _small_batches(monkeypatch):
    monkeypatch.setattr(importing, "BATCH_EVENTS", 2)


@pytest.fixture
def site(old: Board) -> Board:
    return old


@pytest.fixture
def centre(new: Board) -> Board:
    return new


async def sell(board: Board, *numbers: int, own_ids: bool = False, stream: str = "till") -> None:
    for n in numbers:
        await board.add(stream, NewEvent("sold", {"n": Sum(n)}, event_id=f"sale-{n}" if own_ids else None))


async def sales(board: Board, stream: str = "k1/till") -> list[int]:
    return [each.data_as(dict[str, Any])["n"]["$sum"] for each in await board.store.streams.read(stream)]


async def names(board: Board) -> list[str]:
    return await board.store.streams.list_streams()


async def send(node, site: Board, centre: Board, after: int = 0) -> None:
    """Send what an output with the prefix `k1/` sends after a position."""
    events = (await site.store.streams.read_events(EventFilter(), after, 100, allow_removed=True)).events
    for event in events:
        event.stream_id = f"k1/{event.stream_id}"
    reply = await node.call(
        "POST", f"/v1/stores/{centre.store.name}/copies", json.loads(encode_copies(events))
    )
    assert reply.json == {"refused": {}}


async def imported(board: Board, *arguments: str | Path) -> dict[str, Any]:
    return json.loads((await board.shoal("import", *arguments, "--json")).splitlines()[-1])


async def refused(board: Board, *arguments: str | Path) -> dict[str, str]:
    output = await board.shoal("import", *arguments, "--json", code=3)
    return json.loads(output.splitlines()[-1])["error"]["refused"]


def write(path: Path, *streams: str, header: Header | None = None, version: int = 0, **end: Any) -> None:
    writer = Writer(header or Header(), None)
    events = [
        Event(name, version, n, f"{path.stem}{n}", "t", 10**15 + n, b"1") for n, name in enumerate(streams, 1)
    ]
    path.write_bytes(writer.encode(events) + writer.end(**end))


# -- refilling a site ------------------------------------------------------------------------------


async def test_a_site_gets_its_events_back_in_order_and_in_whole_appends(site, centre, file):
    await centre.add("k1/odd", *ODD)
    await sell(centre, 1, stream="k10/till")
    await centre.store.streams.append_many(
        [StreamWrite(name, ANY_VERSION, [NewEvent("t", 1)]) for name in ("k1/till", "k1/a/k1/b", "k1/odd")]
    )
    await centre.shoal("export", file, "--pattern", "k1/*")
    for stored in (8, 0):
        assert (await imported(site, file, *REMOVE))["stored"] == stored
    expected = [(name[3:], *rest) for name, *rest in await centre.content() if name != "k10/till"]
    assert await site.content() == expected
    appends = groupby(await site.store.streams.read_all(), lambda event: event.epoch_us)
    assert [len([*events]) for _, events in appends] == [5, 3]


@pytest.mark.parametrize("options", [(), ("--no-snapshot",), ("--add-prefix", "k2/")])
async def test_a_file_with_another_sites_stream_stores_nothing(site, file, options):
    write(file, *(f"k1/{n}" for n in range(9)), "till")
    output = await site.shoal("import", file, *REMOVE, *options, code=2)
    assert "'till' lacks the prefix" in output
    assert "--pattern 'k1/*'" in output
    assert await names(site) == []


@pytest.mark.parametrize("rest", ["", ".", "$all"])
async def test_only_the_stream_whose_new_name_is_impossible_is_refused(site, file, rest):
    write(file, f"k1/{rest}", "k1/till", version=3)
    reasons = await refused(site, file, *REMOVE)
    assert ([*reasons], await names(site)) == ([rest], ["till"])
    assert f"'k1/{rest}' in the file" in reasons[rest]
    assert (await imported(site, file, *REMOVE, "--add-prefix", "old/"))["stored"] == 2


@pytest.mark.parametrize("version", [0, 3])
async def test_only_the_stream_whose_new_name_is_too_long_is_refused(centre, file, version):
    write(file, "x" * 510, "till", version=version)
    assert "at most 512" in (await refused(centre, file, *ADD))["k1/" + "x" * 510]
    assert await names(centre) == ["k1/till"]


@pytest.mark.parametrize("options", [ADD, REMOVE])
async def test_system_streams_are_left_out_as_without_a_prefix(new, file, options):
    write(file, "$retention", "till" if options is ADD else "k1/till")
    said = await imported(new, file, *options)
    assert (said["stored"], said["left_out"]) == (1, 1)


@pytest.mark.parametrize("option", ["--add-prefix", "--remove-prefix"])
@pytest.mark.parametrize("prefix", ["", "$k1/"])
async def test_an_empty_or_a_system_prefix_is_a_usage_error(new, file, option, prefix):
    write(file, "till")
    assert option in await new.shoal("import", file, option, prefix, code=2)


async def test_beginnings_and_snapshots_get_the_new_name(site, centre, file):
    await sell(centre, 1, 2, 3, stream="k1/till")
    await centre.store.snapshots.save("k1/till", 1, {"n": Sum(3)})
    await centre.store.streams.scavenge("k1/till", keep_versions=1)
    await centre.shoal("export", file)
    await site.shoal("import", file, *REMOVE, "--add-prefix", "k2/")
    loaded = await site.store.aggregate("k2/till")
    assert (loaded.version, loaded.state) == (2, {"n": 6})


async def test_the_names_of_the_end_line_are_renamed_also_from_a_pipe(site, file, tmp_path):
    header = Header(origin={"types": ["t"]})
    write(file, "k1/cut", "k1/gone", header=header, deleted=DeletedStreams(["k1/gone"]), cut_short=["k1/cut"])
    os.mkfifo(pipe := tmp_path / "pipe")
    output, _ = await asyncio.gather(
        site.shoal("import", pipe, *REMOVE, "--json", code=3),
        asyncio.to_thread(pipe.write_bytes, file.read_bytes()),
    )
    said = json.loads(output.splitlines()[-1])["error"]
    assert ([*said["refused"]], said["deleted_streams"], await names(site)) == (["cut"], ["gone"], ["gone"])


async def test_an_archive_of_a_stream_that_began_again_is_renamed(site, file):
    write(file, "k1/till", version=7, header=Header("archive", {"stream_id": "k1/till", "recreated_from": 7}))
    await site.shoal("import", file, *REMOVE)
    assert await names(site) == ["till"]


@pytest.mark.parametrize("has_sent", [False, True])
async def test_a_site_that_has_sold_again_does_not_get_its_past_behind_that(
    shared_node, site, centre, file, has_sent
):
    await sell(centre, 1, 2, stream="k1/till")
    await sell(site, 3)
    if has_sent:
        await send(shared_node, site, centre)
    await centre.shoal("export", file)
    assert "older events would come after" in (await refused(site, file, *REMOVE))["till"]
    await site.shoal("import", file, *REMOVE, "--no-snapshot")
    assert await sales(site, "till") == [3, 1, 2]


# -- carrying events to the centre -----------------------------------------------------------------


async def test_the_output_doubles_nothing_and_agrees_on_the_times(site, centre, file):
    await site.add("odd", *ODD)
    await sell(site, 1, 2)
    await site.shoal("export", file)
    await centre.shoal("import", file, *ADD)
    await sell(site, 3)
    url = f"shoal+http://{urlsplit(centre.url).netloc}/{centre.store.name}"
    await site.shoal("output", "set", "central", url, "--prefix", "k1/")
    await eventually(lambda: sales(centre), lambda found: 3 in found)
    await site.shoal("output", "remove", "central")
    own = [(f"k1/{name}", *rest) for name, *rest in await site.content() if not name.startswith("$")]
    assert await centre.content() == own


@pytest.mark.parametrize("own_ids", [False, True])
@pytest.mark.parametrize(
    ("output_after", "file_after"), [(0, 0), (0, 2), (0, 4), (2, 0), (2, 1), (2, 2), (2, 3)]
)
@pytest.mark.parametrize("selection", ["--after", "--since", "retention"])
async def test_a_file_continues_what_the_output_has_sent(
    shared_node, site, centre, file, *, own_ids, output_after, file_after, selection
):
    await sell(site, 1, 2, 3, 4, own_ids=own_ids)
    await send(shared_node, site, centre, output_after)
    await sell(site, 5, 6, 7, own_ids=own_ids)
    first = await site.store.streams.read_event("till", file_after)
    if selection == "retention":
        await site.store.streams.scavenge("till", before_version=file_after, require_snapshot=False)
    options = {"--after": (selection, str(file_after)), "--since": (selection, first.clock_time)}
    await site.shoal("export", file, *options.get(selection, ()))
    older = {"k1/till": output_after - file_after} if output_after > file_after else None
    for stored in (3, 0):
        said = await imported(centre, file, *ADD)
        assert (said["stored"], said.get("older")) == (stored, older)
    await sell(site, 8, own_ids=own_ids)
    await send(shared_node, site, centre, 4)
    assert await sales(centre) == [*range(output_after + 1, 9)]
    assert [each[-1] for each in (await centre.content())[-4:]] == [
        each[-1] for each in (await site.content())[-4:]
    ]


@pytest.mark.parametrize("is_removed", [False, True])
async def test_what_only_the_file_lacks_fails_no_query_at_the_centre(
    shared_node, site, centre, file, is_removed
):
    await sell(site, 1, 2)
    await send(shared_node, site, centre)
    await sell(site, 3)
    if is_removed:
        await site.store.streams.scavenge("till", keep_versions=2, require_snapshot=False)
    await site.shoal("export", file, *(() if is_removed else ("--after", "2")))
    await centre.shoal("import", file, *ADD)
    # A query looks at the removed types only once the store has shortened any stream.
    await centre.count_to("readings", 2)
    await centre.store.streams.scavenge("readings", keep_versions=1, require_snapshot=False)
    assert len((await centre.store.streams.query(Query((QueryItem(("sold",)),)))).events) == 3


@pytest.mark.parametrize("options", [(), ("--no-snapshot",)])
async def test_what_the_centre_has_removed_does_not_come_back(shared_node, site, centre, file, options):
    await sell(site, 1, 2, 3)
    await send(shared_node, site, centre)
    await centre.store.streams.scavenge("k1/till", keep_versions=1, require_snapshot=False)
    await sell(site, 4)
    await site.shoal("export", file)
    output = await centre.shoal("import", file, *ADD, *options)
    assert "1 events were stored, 1 were already there, 2 were older" in output
    assert "another prefix: k1/till" in output


@pytest.mark.parametrize(("output_after", "file_after"), [(0, 3), (1, 2)], ids=["gap", "other-versions"])
async def test_a_file_that_may_leave_a_gap_is_refused_until_it_is_whole(
    shared_node, site, centre, tmp_path, *, output_after, file_after
):
    await sell(site, 1, 2)
    await send(shared_node, site, centre, output_after)
    await sell(site, 3, 4)
    await site.shoal("export", tmp_path / "part.jsonl", "--after", str(file_after))
    assert "Export whole streams" in (await refused(centre, tmp_path / "part.jsonl", *ADD))["k1/till"]
    await site.shoal("export", tmp_path / "whole.jsonl")
    await centre.shoal("import", tmp_path / "whole.jsonl", *ADD)
    assert await sales(centre) == [*range(output_after + 1, 5)]


@pytest.mark.parametrize("began_again", [False, True])
async def test_a_file_from_before_the_output_began_is_refused(shared_node, site, centre, file, began_again):
    await sell(site, 1)
    if began_again:
        await site.store.streams.delete("till")
    await sell(site, 2)
    await site.shoal("export", file)
    await sell(site, 3)
    await send(shared_node, site, centre, (await site.store.streams.read_event("till", 1)).position)
    assert ([*await refused(centre, file, *ADD)], await sales(centre)) == (["k1/till"], [3])


async def test_a_stream_that_the_site_began_again_continues_as_through_the_output(
    shared_node, site, centre, file
):
    await sell(site, 1)
    await send(shared_node, site, centre)
    await site.store.streams.delete("till")
    await sell(site, 2)
    await site.shoal("export", file)
    await centre.shoal("import", file, *ADD)
    assert await sales(centre) == [1, 2]


async def test_a_new_stream_without_its_beginning_does_not_look_whole(site, centre, file):
    await sell(site, 1, 2)
    await site.shoal("export", file, "--after", "1")
    await centre.shoal("import", file, *ADD)
    with pytest.raises(BeginningRemoved):
        await centre.store.aggregate("k1/till")


async def test_an_own_id_of_a_replaced_card_is_not_taken_for_a_repeat(site, centre, file):
    await sell(centre, 1, own_ids=True, stream="k1/till")
    await sell(site, 1, own_ids=True)
    await site.shoal("export", file)
    assert "at another time" in (await refused(centre, file, *ADD))["k1/till"]
    report = await imported(centre, file, *ADD, "--no-snapshot")
    assert (report["already_there"], report["other_times"]) == (1, ["k1/till"])
    assert "at other times" in await centre.shoal("import", file, *ADD, "--no-snapshot")
    assert (await imported(centre, file, "--add-prefix", "k1-new/"))["stored"] == 1


async def test_a_prefix_is_doubled_only_on_request(centre, file):
    write(file, "k1/till", "k1/door", "$retention")
    assert "--remove-prefix k1/ --add-prefix k1/k1/" in await centre.shoal("import", file, *ADD, code=2)
    assert await names(centre) == []
    await centre.shoal("import", file, *REMOVE, "--add-prefix", "k1/k1/")
    assert await names(centre) == ["k1/k1/door", "k1/k1/till"]


@pytest.mark.parametrize("streams", [(), ("k1/door", "till")])
async def test_a_file_in_which_not_every_stream_has_the_prefix_gets_it(centre, file, streams):
    write(file, *streams)
    await centre.shoal("import", file, *ADD)
    assert await names(centre) == [f"k1/{name}" for name in streams]


async def test_a_generated_id_is_a_repeat_although_its_time_was_corrected(shared_node, site, centre, file):
    await sell(site, 1)
    await send(shared_node, site, centre)
    shift = {"from_position": 1, "to_position": 1, "shift_us": -5_000_000}
    assert (await shared_node.call("POST", f"/v1/stores/{site.store.name}/corrections", shift)).status < 300
    await sell(site, 2)
    await site.shoal("export", file)
    await centre.shoal("import", file, *ADD)
    assert await sales(centre) == [1, 2]


@pytest.mark.slow
async def test_the_sites_own_token_is_enough(site, tmp_path):
    await sell(site, 1, 2, 3)
    await site.shoal("export", part := tmp_path / "part.jsonl", "--after", "1")
    await sell(site, 4)
    await site.shoal("export", whole := tmp_path / "whole.jsonl")
    token = await asyncio.to_thread(TokenFile(tmp_path).add, "append", streams=["k1/*"])
    async with running_node(tmp_path) as node, connect(node.url, token=token) as store:

        async def exit_code(*words: str | Path) -> int:
            arguments = ["import", *map(str, words), "--url", node.url]
            return (
                await asyncio.to_thread(CliRunner().invoke, main, arguments, env={"SHOAL_TOKEN": token})
            ).exit_code

        assert await exit_code(whole, "--add-prefix", "k2/") != 0
        assert await exit_code(part, *ADD) == 3
        assert await exit_code(part, *ADD, "--no-snapshot") == 0
        assert await exit_code(whole, *ADD) == 0
        assert await sales(Board(node.url, store)) == [2, 3, 4]
