"""Tests that `shoal up` sets a retention policy for the agent's readings, although the agent's token is limited."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

import shoal
from shoal.security.tokens import TokenFile
from shoal_host.local.agent import LocalAgent, show_readings
from shoal_host.local.children import discard
from shoal_host.local.cluster_layout import free_port
from shoal_host.local.node import LocalNode
from shoal_host.local.own_token import OwnToken
from tests.support.fixtures.http_node import running_node
from tests.support.waiting import containing, eventually


@pytest.fixture(autouse=True)
def _no_store_from_outside(monkeypatch) -> None:
    monkeypatch.delenv("SHOAL_STORE", raising=False)


async def policies_after_a_start(data_dir: Path, given: str | None) -> list[str]:
    admin = await asyncio.to_thread(TokenFile(data_dir).add, "admin", name="mine")
    token = OwnToken(data_dir, given)
    await asyncio.to_thread(token.begin)
    async with running_node(data_dir) as node, shoal.connect(node.url, token=admin) as store:
        agent = LocalAgent(LocalNode("n1", node.url, data_dir, None, token), 60, discard)
        await agent.start()
        agent.kill()
        await agent.stop()
        return [policy.pattern for policy in await store.retention.list()]


@pytest.mark.slow
async def test_the_policy_is_set_and_no_admin_token_remains(tmp_path: Path, capsys) -> None:
    assert await policies_after_a_start(tmp_path, None) == ["board-n1", "board-n1-minutes"]
    tokens = await asyncio.to_thread(TokenFile(tmp_path).tokens)
    assert [(token.name, token.role) for token in tokens] == [("mine", "admin"), ("shoal up", "append")]
    assert "retention" not in capsys.readouterr().err


@pytest.mark.slow
async def test_a_narrow_token_of_the_user_is_not_exceeded_and_leads_to_a_warning(
    tmp_path: Path, capsys
) -> None:
    given = await asyncio.to_thread(TokenFile(tmp_path).add, "append", name="narrow")
    assert await policies_after_a_start(tmp_path, given) == []
    assert "shoal retention set 'board-n1*'" in capsys.readouterr().err


@pytest.mark.slow
async def test_readings_are_shown_after_an_outage_that_outlasts_the_first_connection(tmp_path, capsys):
    listen = f"127.0.0.1:{free_port()}"
    showing = asyncio.create_task(
        show_readings(LocalNode("n1", f"http://{listen}", tmp_path, None, OwnToken(tmp_path, None)))
    )
    assert "waiting for more readings" in await eventually(lambda: capsys.readouterr().err)
    async with running_node(tmp_path, {"listen": listen}) as node, shoal.connect(node.url) as store:

        async def shown_after_a_reading():
            await store.streams.append("board-n1", shoal.ANY_VERSION, [shoal.NewEvent("board_measured", {})])
            return capsys.readouterr().out

        await eventually(shown_after_a_reading, containing("#"))
        showing.cancel()
        await asyncio.wait([showing])
