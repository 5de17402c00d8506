"""Tests how many NATS servers may still fail, given what JetStream reports."""

from __future__ import annotations

import pytest

pytest.importorskip("nats", reason="JETSTREAM IS NOT TESTED: install nats-py")

from shoal.jetstream.replicas import Replicas, replicas_of

WELL = {"name": "b", "current": True, "active": 10**8}


def stream(servers: int, *peers: dict[str, object], leader: str = "a") -> dict[str, object]:
    cluster = {"leader": leader, "leader_since": "2026-01-01T00:00:00.123456789Z", "replicas": peers}
    return {"config": {"num_replicas": servers}, "cluster": cluster, "ts": "2026-01-01T01:00:00Z"}


@pytest.mark.parametrize(
    ("third", "margin"),
    [
        ({"current": True, "active": 10**8}, 1),
        ({"current": False, "active": 10**8, "lag": 3}, 1),
        ({"current": False, "active": 10**8, "lag": 10**6}, 0),
        ({"current": False, "active": 0}, 0),
        ({"current": True, "active": 10**10}, 0),
        ({"current": False, "active": 10**8, "offline": True}, 0),
    ],
)
def test_a_server_counts_while_it_keeps_up_with_both_streams(third: dict[str, object], margin: int) -> None:
    found = replicas_of([stream(3, WELL, WELL), stream(3, WELL, {"name": "c", **third})])
    assert found == Replicas(3, margin, () if margin else ("c",))
    assert (found.warning() is None) == bool(margin)


def test_a_single_server_a_removed_one_and_a_stream_without_a_leader() -> None:
    assert replicas_of([stream(1)]) == Replicas(1, 0)
    assert "1 more may fail" in replicas_of([stream(5, WELL, WELL, WELL)]).warning().what
    assert replicas_of([stream(3, WELL, WELL, leader="")]).margin == -1


@pytest.mark.parametrize(("second", "margin"), [("01", 1), ("09", 0)])
def test_a_new_leader_gets_time_to_hear_from_each_server(second: str, margin: int) -> None:
    info = stream(3, WELL, {"name": "c", "current": False, "active": 0})
    info["ts"] = f"2026-01-01T00:00:{second}Z"
    assert replicas_of([info]).margin == margin
    del info["cluster"]["leader_since"]
    assert replicas_of([info]).margin == 1
