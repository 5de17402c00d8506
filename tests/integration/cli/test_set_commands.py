"""A `set` command changes only the options that it names."""

from __future__ import annotations

import asyncio
import json

import pytest
from click.testing import CliRunner

from shoal_host.group import main
from tests.support.fakes.output_target import until_status
from tests.support.fixtures import tokens
from tests.support.fixtures.alarms import hurry, measure, webhook
from tests.support.fixtures.http_node import running_node
from tests.support.processes.shoald import free_port
from tests.support.waiting import eventually

WARM = "alarm set warm value --stream 'freezer-*' --type read --field celsius --above 5"


@pytest.fixture
async def node(tmp_path, monkeypatch):
    hurry(monkeypatch)
    async with running_node(tmp_path / "node") as running:
        yield running


@pytest.fixture
def silent():
    """An address at which nothing listens."""
    return f"127.0.0.1:{free_port()}"


async def shoal(node, line, code=0, **env):
    result = await asyncio.to_thread(CliRunner().invoke, main, f"{line} --url {node.url}", env=env)
    assert result.exit_code == code, result.output
    return result.output


async def defined(node, path):
    """Return a definition without its state."""
    found = (await node.call("GET", f"/v1/{path}")).json
    state = ("status", "description", "warning", "sensors", "firing", "past", "delivery_error")
    return {key: value for key, value in found.items() if key not in state}


async def test_a_new_token_keeps_the_streams_and_another_change_keeps_the_token(node, tmp_path):
    first, second = [await tokens.add(tmp_path / "neighbour", "admin") for _ in range(2)]
    async with running_node(tmp_path / "neighbour") as neighbour:
        address = neighbour.url.replace("http://", "shoal+http://{}@")
        await shoal(node, f"output set out {address.format(first)} --stream 'garden/*' --prefix a/")
        said = await shoal(node, f"output set out {address.format(second)}")
        assert "Its options: --stream 'garden/*' --prefix a/\n" in said
        said += await shoal(node, "output set out --prefix b/")
        assert second not in said
        await node.append("hall%2Fpresence", 1)
        await node.append("garden%2Fsoil", 2)
        await until_status(node, lag=0, transferred=1)
        events = (await neighbour.call("GET", "/v1/events", headers=tokens.bearer(first))).json["events"]
        assert [each["stream_id"] for each in events] == ["b/garden/soil"]


async def test_an_input_keeps_its_options_and_takes_each_list_whole(node, silent):
    options = (
        "--discover --topic a --topic b --exclude c --time-field t --time-zone UTC --max-message-bytes 900"
    )
    await shoal(node, f"input set home mqtt://ada:s3cret@{silent} {options} --gather 2s")
    before = await defined(node, "inputs/home")
    assert json.loads(await shoal_json(node, "input set home --topic d"))["topics"] == ["d"]
    assert await defined(node, "inputs/home") == before | {"topics": ["d"]}
    # The printed options are the whole definition.
    printed = (await shoal(node, "input set home --topic a --topic b")).splitlines()[1]
    await shoal(node, f"input set home {before['url']} --replace {printed.removeprefix('Its options: ')}")
    assert await defined(node, "inputs/home") == before
    await shoal(node, "input set home --unset discover --unset --exclude --unset max-message-bytes")
    defaults = {"discover": False, "exclude": [], "max_message_bytes": 1 << 18}
    assert await defined(node, "inputs/home") == before | defaults
    assert "name topics" in await shoal(node, "input set home --unset topic", 2)
    assert "add --unset time-zone" in await shoal(node, "input set home --unset time-field", 2)
    await shoal(node, "input set home --unset time-field --unset time-zone")
    await shoal(node, f"input set home {before['url']} --topic e --replace")
    others = {"topics": ["e"], "time_field": None, "time_zone": None, "gather_ms": 0}
    assert await defined(node, "inputs/home") == before | defaults | others


async def shoal_json(node, line):
    return (await asyncio.to_thread(CliRunner().invoke, main, f"{line} --json --url {node.url}")).stdout


async def test_a_mistake_changes_no_output(node, silent):
    await shoal(node, f"output set out postgresql://ada:s3cret@{silent}/home --stream a --table t --from now")
    before = await defined(node, "outputs/out")
    for line, reason in {
        "out --stream ''": "must not be empty",
        "out ''": "the URL is empty",
        "out --unset ''": "must not be empty",
        "out --unset streams": "exclude, from, prefix, merge, table, retention-hold-max, and not 'streams'",
        "out --unset token": "--unset takes one of",
        "out --unset stream --stream b": "both given and unset",
        f"out {before['url']} --unset stream --replace": "leave out --unset",
        "out --stream b --replace": "--replace keeps no URL",
        "other --unset stream": "there is no output 'other' yet",
        f"out postgresql://***@127.0.0.1:{free_port()}/home": "give the whole URL",
        f"out mqtt://{silent}": "add --unset table",
    }.items():
        assert reason in await shoal(node, f"output set {line}", 2)
    assert "the URL is empty" in await shoal(node, "output set out", 2, SHOAL_CONNECTOR_URL="")
    assert await defined(node, "outputs/out") == before
    await shoal(node, f"output set out mqtt://{silent} --unset table")
    assert await defined(node, "outputs/out") == before | {"url": f"mqtt://{silent}", "table": None}


async def test_a_variable_that_is_left_over_moves_no_output(node, silent):
    await shoal(node, f"output set out mqtt://ada:old@{silent}/own")
    await shoal(node, "output set out --stream a", SHOAL_CONNECTOR_URL=f"mqtt://ada:new@{silent}/own")
    other = {"SHOAL_CONNECTOR_URL": f"mqtt://bob:s3cret@{silent}/other"}
    said = await shoal(node, "output set out --stream b", 1, **other)
    assert "would move out" in said
    assert "s3cret" not in said
    assert (await defined(node, "outputs/out"))["url"].endswith("/own")
    await shoal(node, "output set out --stream b --yes", **other)
    assert (await defined(node, "outputs/out"))["url"].endswith("/other")


@pytest.mark.parametrize("template", ["{topic}", "{2}-{3}", "{data.id}", "{1}/{name}"])
async def test_a_template_that_lets_publishers_choose_the_stream_needs_a_yes(node, silent, template):
    await shoal(node, f"input set home mqtt://{silent} --topic '#' --stream-template '{{name}}/{template}'")
    await shoal(node, f"input set home --stream-template 'home-{template}'")
    for line in ("home", f"home mqtt://{silent} --topic a --replace", f"new mqtt://{silent} --topic a"):
        said = await shoal(node, f"input set {line} --stream-template '{template}'", 1)
        assert "can write to any stream" in said
        assert "pass --yes" in said
    inputs = (await node.call("GET", "/v1/inputs")).json["inputs"]
    assert [each["stream_template"] for each in inputs] == [f"home-{template}"]
    await shoal(node, f"input set home --stream-template '{template}' --yes")
    # The owner has agreed to this template.
    await shoal(node, "input set home --gather 1s")
    await shoal(node, f"input set home mqtt://{silent} --topic a --replace --stream-template '{template}'")
    assert (await defined(node, "inputs/home"))["stream_template"] == template


async def test_a_new_limit_keeps_the_targets_the_times_and_the_incidents_of_an_alarm(node):
    async with webhook() as phone:
        await shoal(node, f"{WARM} --remind 1d --notify {phone.url}")
        await measure(node, "freezer-1", 10)
        assert "[firing]" in await phone.next()
        said = await shoal(node, "alarm set warm value --field celsius --above 20")
        assert "in any stream is above 20. Reminds every day." in said
        assert "[over]" in await phone.next()
        await measure(node, "cellar", 30)
        assert "[firing]" in await phone.next()
        (listed,) = json.loads(await shoal_json(node, "alarm list"))["alarms"]
        assert [each["subject"] for each in listed["past"]] == ["freezer-1"]


async def test_an_alarm_keeps_its_condition_unless_that_is_given_whole(node, silent):
    await shoal(node, f"{WARM} --for 5m --remind 1d --notify http://{silent}/a --notify http://{silent}/b")
    before = await defined(node, "alarms/warm")
    whole = "So far it is: value --stream 'freezer-*' --type read --field celsius --above 5"
    for line, reason in {
        "warm --above 7": whole,
        "warm value --above 7": whole,
        "warm --unset field": whole,
        "warm --remind 1h --replace": whole,
        "warm --notify ''": "must begin with",
        "warm --unset kind": "--unset takes one of",
        f"warm --heartbeat http://{silent}/c": "takes no --heartbeat",
        "other --remind 1h": "there is no alarm 'other' yet",
    }.items():
        assert reason in await shoal(node, f"alarm set {line}", 2)
    await shoal(node, "alarm set warm --for 1m", SHOAL_HEARTBEAT=f"http://{silent}/c")
    assert await defined(node, "alarms/warm") == before | {"for_ms": 60_000}
    await shoal(node, "alarm set warm --unset type --unset notify", SHOAL_NOTIFY=f"http://{silent}/c")
    del before["condition"]["types"]
    assert await defined(node, "alarms/warm") == before | {"for_ms": 60_000, "notify": []}
    assert "warm: Fires when the disk of a board is more than 99 % full.\n" in await shoal(
        node, "alarm set warm disk --above 99 --replace"
    )


async def test_a_heartbeat_stays_until_it_is_unset(node):
    async with webhook() as check:
        await shoal(node, f"alarm set trouble problem --warnings --heartbeat {check.url}")
        await eventually(lambda: check.beats)
        assert "critical problem for 1 minute" in await shoal(
            node, "alarm set trouble --for 1m --unset warnings"
        )
        await eventually(lambda: check.beats > 1)
        assert "add --unset heartbeat" in await shoal(node, "alarm set trouble away", 2)
        await shoal(node, "alarm set trouble away --unset heartbeat")
        assert "heartbeat" not in await defined(node, "alarms/trouble")


async def test_the_time_limit_of_an_output_is_listed_kept_and_removed(node, silent):
    await shoal(node, f"output set out mqtt://{silent} --retention-hold-max 90d")
    await shoal(node, "output set out --stream a")
    assert "held for at most 90 days" in await shoal(node, "output list")
    assert "too long" in await shoal(node, "output set out --retention-hold-max 11y", 2)
    await shoal(node, "output set out --unset retention-hold-max")
    assert "retention_hold_max_ms" not in await defined(node, "outputs/out")


async def test_a_policy_keeps_its_archive_and_its_roll_ups_and_takes_its_limits_whole(tmp_path):
    usb = tmp_path / "usb"
    usb.mkdir()
    async with running_node(tmp_path / "node", {"archives": {"usb": str(usb)}}) as node:

        async def result_of(options):
            said = await shoal(node, f"retention set air {options}")
            return next(line for line in said.splitlines() if line.startswith("The policy is 'air' "))[20:]

        await result_of("--max-age 30d --max-count 9 --archive usb --roll-up 1h")
        assert await result_of("--roll-up 5m") == "(30 days, 9 events, archive usb, roll-ups of 5 minutes)"
        assert await result_of("--unset max-age") == "(9 events, archive usb, roll-ups of 5 minutes)"
        for mistake in ("--unset max-count", "--roll-up 1h --replace", "--archive ''", "--unset name"):
            await shoal(node, f"retention set air {mistake}", 2)
        assert await result_of("--max-age 1d") == "(1 day, archive usb, roll-ups of 5 minutes)"
        assert await result_of("--unset archive") == "(1 day, roll-ups of 5 minutes)"
        assert await result_of("--unset roll-up --archive usb") == "(1 day, archive usb)"
        await result_of("--roll-up 1h")
        assert await result_of("--max-count 5 --replace") == "(5 events)"
        assert (await node.call("GET", "/v1/retention/air")).json["max_count"] == 5
