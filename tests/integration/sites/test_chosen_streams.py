"""A change of an output's streams or prefix doubles nothing, even at a centre that has forgotten the events."""

from __future__ import annotations

import pytest

from tests.support.sites import Board, command, keep

STREAMS = ("board-1", "order-1", "order-2", "till")


@pytest.mark.parametrize(
    "choices",
    [
        [{}, {"stream_pattern": "order-*"}, {"stream_pattern": "order-1"}, {}],
        [{}, {"exclude": ["board-*"]}, {"exclude": ["board-*", "till"]}, {"exclude": ["order-?"]}],
        [
            {"stream_pattern": "order-*"},
            {"stream_pattern": "order-*", "exclude": ["*2"]},
            {"stream_pattern": "t*"},
        ],
        [{"exclude": ["board-*"]}, {"stream_pattern": "order-*"}, {"stream_pattern": "*"}],
    ],
)
async def test_each_chosen_event_is_sent_once(fleet, choices):
    site = await fleet.site("k1/")
    wanted, transferred = set(), 0
    for turn, choice in enumerate(choices):
        await site.link.cut()
        await site.connect(**choice)
        for stream in STREAMS:
            await site.http.append(stream, turn)
        status = await site.reconnect()
        transferred += status["transferred"]
        listed = f"/v1/streams?pattern={choice.get('stream_pattern', '*')}"
        chosen = {each["stream_id"] for each in (await site.http.call("GET", listed)).json["streams"]}
        for pattern in choice.get("exclude", ()):
            reply = await site.http.call("GET", f"/v1/streams?pattern={pattern.replace('?', '%3F')}")
            chosen -= {each["stream_id"] for each in reply.json["streams"]}
        wanted |= {(f"k1/{stream}", each) for stream in chosen for each in range(turn + 1)}
        assert sorted((each["stream_id"], each["data"]) for each in await fleet.events()) == sorted(wanted)
        assert (status["skipped"], transferred, await fleet.findings()) == (0, len(wanted), {})


async def test_narrowing_keeps_the_parked_events_and_the_receipts(fleet):
    await fleet.centre.start(None, {"limits.depth": 4})
    site = await fleet.sending_site(sales=2)
    await site.measure([[[[[[2]]]]]], stream="till")
    backup = await fleet.centre.back_up()
    await site.connect(stream_pattern="till")
    await site.sell()
    await site.sent(parked=1, transferred=1, skipped=0)
    await fleet.centre.start(backup)
    status = await site.reconnect()
    assert (status["transferred"], status["skipped"], status["parked"]) == (1, 0, 1)


async def test_a_restored_centre_gets_the_events_of_former_choices_too(fleet):
    site = await fleet.sending_site(stream_pattern="till")
    backup = await fleet.centre.back_up()
    await site.sell()
    await site.sent()
    await site.connect()
    await site.sent(transferred=1)
    await fleet.centre.start(backup)
    await site.reconnect()
    assert len(await fleet.events()) == 2


@pytest.mark.parametrize("how", ["restored", "rolled back"])
@pytest.mark.parametrize("is_sent_first", [False, True])
async def test_further_streams_hide_no_loss_at_the_centre(fleet, tmp_path, how, is_sent_first):
    centre, spare = fleet.centre, await fleet.enter_async_context(Board(tmp_path / "spare"))
    site = await fleet.sending_site(sales=1, stream_pattern="order-*")
    backup = await centre.back_up()
    await centre.copy_to(spare)
    await site.sell(2)
    await site.sent()
    await site.delete("order-1")
    await site.link.cut()
    await site.connect()
    if is_sent_first:
        await site.reconnect()
        assert await fleet.findings() == {}
    await centre.aclose()
    await spare.copy_to(centre)
    await (centre.start(backup) if how == "restored" else centre.restart())
    await site.reconnect()
    assert sorted(each["stream_id"] for each in await fleet.events()) == [
        "k1/order-0",
        "k1/order-2",
        *["k1/till"] * 3,
    ]
    await fleet.finding("site-lost-events")


async def test_excluded_streams_are_not_held_and_count_as_neither_lag_nor_loss(fleet):
    site = await fleet.site("k1/")
    await site.link.cut()
    await command("output", "set", "out", site.link.url, "--exclude", "board-*", "--url", site.http.url)
    await site.http.append("board-1", *range(100))
    await site.sell()
    await (await site.restart()).http.append("board-1", 1)
    assert (await site.http.call("GET", "/v1/outputs/out")).json["status"]["lag"] == 2
    await keep(site.http, "board-1", 1)
    await site.delete("board-1")
    status = await site.reconnect()
    assert (status["transferred"], status["lost"], status["warnings"]) == (2, 0, [])


@pytest.mark.parametrize(("start", "arrived"), [("now", 2), ("beginning", 4)])
async def test_a_new_prefix_needs_a_start_once_the_output_has_sent(fleet, start, arrived):
    site = await fleet.sending_site("typo/")
    await site.connect(prefix="k1/")
    await site.sell()
    await site.sent()
    for prefix in ("k2/", None):
        refusal = await site.http.call("PUT", "/v1/outputs/out", {"url": site.link.url, "prefix": prefix})
        assert (refusal.status, f"--from {start}" in refusal.json["detail"]) == (400, True)
    with pytest.raises(AssertionError, match="Add --from now"):
        await command("output", "set", "out", "--prefix", "k2/", "--url", site.http.url)
    await command("output", "set", "out", "--prefix", "k2/", "--from", start, "--url", site.http.url)
    await site.sell()
    await site.sent()
    assert (len(await fleet.events("k2/*")), await fleet.findings()) == (arrived, {})


@pytest.mark.parametrize(
    ("fields", "pointer"),
    [
        ({"stream_pattern": "a/b*", "exclude": ["a/*"]}, "/exclude"),
        ({"url": "mqtt://127.0.0.1:1", "merge": True}, "/merge"),
    ],
)
async def test_options_that_cannot_work_are_refused(fleet, fields, pointer):
    reply = await fleet.centre.http.call(
        "PUT", "/v1/outputs/out", {"url": "shoal+http://127.0.0.1:1"} | fields
    )
    assert (reply.status, reply.json["pointer"]) == (400, pointer)
