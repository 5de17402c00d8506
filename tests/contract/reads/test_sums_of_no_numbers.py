"""An aggregate raises at a sum that cannot be added, instead of forgetting the total."""

from __future__ import annotations

import pytest

from shoal import ANY_VERSION, NewEvent, aggregator
from shoal.errors import InvalidRequest


async def account(store, *values) -> None:
    await store.streams.append("account", ANY_VERSION, [NewEvent("paid", {"euro": each}) for each in values])


@pytest.mark.sampled
@pytest.mark.parametrize("wrong", [None, True, [5], {"$sum": 5}, b"5", "5"])
async def test_the_error_names_the_version_and_a_snapshot_of_it_mends_the_stream(store, wrong):
    await account(store, {"$sum": 100}, {"$sum": wrong}, {"$sum": 1})
    for options in ({}, {"exact": True}, {"fold": "right"}, {"at": 1, "finalize": False}):
        with pytest.raises(InvalidRequest, match=r"version 1 of stream 'account'.*'euro'") as refusal:
            await store.aggregate("account", **options)
    with pytest.raises(InvalidRequest, match="version 1 of stream 'account'"):
        aggregator.foldl(iter(await store.streams.read("account")))
    assert (await store.aggregate("account", at=0)).state == {"euro": 100}
    assert "`snapshots.save('account', 1, state)`" in refusal.value.detail
    await store.snapshots.save("account", refusal.value.facts["version"], {"euro": 105})
    assert (await store.aggregate("account")).state == {"euro": 106}


async def test_a_sum_starts_anew_after_null_but_not_after_a_text(store):
    await account(store, {"$sum": 7}, None, {"$sum": 1}, "100", {"$sum": 1})
    assert (await store.aggregate("account", at=2)).state == {"euro": 1}
    with pytest.raises(InvalidRequest, match=r"version 4 .* onto '100'"):
        await store.aggregate("account")
