"""Lease tokens survive a round trip, and malformed tokens are refused."""

from __future__ import annotations

import pytest

from shoal.errors import InvalidRequest, LeaseExpired
from shoal.model.delivery.lease_tokens import Lease, read_lease, read_leases, stamp_of

MOST = 2**53 - 1


@pytest.mark.parametrize(
    "lease", [Lease(0, 0, 0, 0), Lease(1, 2, 3, 4, 5), Lease(MOST, MOST, MOST, 2**32 - 1, 2**24 - 1)]
)
def test_a_token_survives_a_round_trip(lease: Lease) -> None:
    assert read_lease(lease.token) == lease


@pytest.mark.parametrize(
    "garbage",
    [
        *("", "1", "1-2-3", "1-2-3-4-5", "1-2-3-g", "-1-2-3-4", "1--2-3", "1-2-3-4\n", " 1-2-3-4", "1-2-3-٤"),
        *("A-2-3-4", "1-2-3-" + "f" * 15, "0x1-2-3-4", "\0", None, 7, b"1-2-3-4", ["1-2-3-4"], "9" * 10_000),
    ],
    ids=lambda value: repr(value)[:20],
)
def test_garbage_is_refused_and_the_refusal_is_short(garbage: object) -> None:
    with pytest.raises(InvalidRequest) as caught:
        read_lease(garbage, "leases/3")
    assert caught.value.facts["pointer"] == "leases/3"
    assert len(str(caught.value)) < 300


def test_one_lease_of_another_history_refuses_the_request_and_is_named() -> None:
    own, other = (Lease(1, 0, 3, 1, stamp_of(history)) for history in ("now", "before"))
    assert read_leases([own.token], "now", lambda: True) == [own]
    with pytest.raises(LeaseExpired) as caught:
        read_leases([own.token, other.token], "now", lambda: False)
    assert caught.value.facts["leases"] == [other.token]


def test_a_lease_without_a_stamp_is_valid_only_in_a_store_with_one_history() -> None:
    assert read_leases(["1-0-3-1"], "now", lambda: False) == [Lease(1, 0, 3, 1)]
    with pytest.raises(LeaseExpired):
        read_leases(["1-0-3-1"], "now", lambda: True)
