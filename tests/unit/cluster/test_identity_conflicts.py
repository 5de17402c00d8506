"""Tests for the report of nodes that share an identity."""

from __future__ import annotations

from shoal.cluster.identity_conflicts import DuplicateIdentities
from shoal.peers.hello import PROTOCOL_VERSION, Hello, PeerSeen


def test_the_report_ends_when_the_other_node_turns_out_to_be_a_predecessor() -> None:
    predecessors: set[bytes] = set()
    duplicates = DuplicateIdentities("n1", lambda: 0, lambda hello: hello.incarnation not in predecessors)
    hello = Hello(PROTOCOL_VERSION, "c", "n1", b"old", ("old:4590",), "", empty=False, feature_level=1)
    duplicates.receive(PeerSeen(hello, b"key", "old:4591"))
    assert "at old:4590" in duplicates.conflict()
    predecessors.add(b"old")
    assert duplicates.conflict() == ""
