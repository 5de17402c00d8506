"""The health checks that new firmware on trial must pass before it is made permanent."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

import msgspec

from shoal.client.http_messages import HttpRequest
from shoal.errors import DiskFull, ShoalError, StreamTombstoned, Unavailable
from shoal.firmware.status import SystemStatus
from shoal.firmware.update import Firmware
from shoal_device.updates.record import Connectivity, FailedCheck


class Gate:
    """Runs the health checks for new firmware. `send` sends a request to the local store, and may raise ShoalError."""

    def __init__(self, send: Callable[[HttpRequest], Awaitable[Any]]) -> None:
        self._send = send

    async def connectivity(self, system: SystemStatus) -> Connectivity:
        """Return the board's connectivity. If the store does not respond, report no peers instead of raising."""
        try:
            return _connectivity(system, await self._send(HttpRequest("GET", "/v1/cluster")))
        except ShoalError:
            return Connectivity(network=_has_network(system))

    async def examine(self, system: SystemStatus, before: Connectivity) -> FailedCheck | None:
        """Return a reason not to keep the running firmware, or None.

        Faults of the firmware itself are checked before external causes, such as a missing network.
        """
        # `before` is what the previous firmware could reach, and no more is demanded of the new one. `own_fault` blames
        # the firmware, whose bundle the board then bans.
        if not system.store_ready:
            return FailedCheck(
                " ".join(("The store is not ready.", *system.problems)), own_fault=system.data == "ok"
            )
        try:
            cluster = await self._send(HttpRequest("GET", "/v1/cluster"))
        except ShoalError as error:
            return FailedCheck(f"The store does not respond: {error}", own_fault=True)
        now = _connectivity(system, cluster)
        if before.network and not now.network:
            return FailedCheck("The board has no network address.", own_fault=False)
        if missing := (before.peers & {member["id"] for member in cluster["members"]}) - now.peers:
            return FailedCheck(
                f"The board has no contact with {', '.join(sorted(missing))}.", own_fault=False
            )
        # A witness has no stores, and a cluster that had no quorum before either cannot be expected to append.
        if cluster["role"] == "witness" or not (before.quorum or now.quorum):
            return None
        return await self._examine_writing(system, alone=len(cluster["members"]) == 1)

    async def _examine_writing(self, system: SystemStatus, *, alone: bool) -> FailedCheck | None:
        try:
            # A refusal because the stream was deleted still shows that the store works.
            with suppress(StreamTombstoned):
                await self._append_and_read(system)
        except ShoalError as error:
            outside = isinstance(error, DiskFull) or (isinstance(error, Unavailable) and not alone)
            return FailedCheck(
                f"The store cannot append an event and read it back: {error}", own_fault=not outside
            )
        return None

    async def why_unreadable(self, firmware: Firmware | None, running: Firmware) -> str | None:
        """Return the reason why `firmware` would be unable to read the store's data, or None.

        If the store does not respond, return None, so that an update can still repair a broken store.
        """
        if firmware is None or firmware.feature_level >= running.feature_level:
            return None
        try:
            level = (await self._send(HttpRequest("GET", "/v1/cluster/level")))["confirmed"]
        except ShoalError:
            return None
        if firmware.feature_level >= level:
            return None
        return (
            f"Version {firmware.version} reads data up to feature level {firmware.feature_level}, but the data is at "
            f"level {level}. To go back that far, restore a backup from before the data reached that level."
        )

    async def _append_and_read(self, system: SystemStatus) -> None:
        """Append a test event, once per boot, and check with a linearizable read that the node has caught up."""
        stores = (await self._send(HttpRequest("GET", "/v1/info")))["stores"]
        store = "main" if "main" in stores or not stores else stores[0]
        path = f"/v1/stores/{store}/streams/firmware-{system.name}"
        data = {"version": system.release.version, "slot": system.slot}
        event = {"event_id": system.boot_id, "event_type": "firmware_tried", "data": data}
        await self._send(HttpRequest("POST", path, body=msgspec.json.encode({"events": [event]})))
        await self._send(HttpRequest("GET", path, {"limit": "1", "consistency": "linearizable"}))


def _has_network(system: SystemStatus) -> bool:
    """Return whether the board has an address other than the link-local one that it takes when DHCP fails."""
    return any(not address.startswith("169.254.") for address in system.addresses)


def _connectivity(system: SystemStatus, cluster: Any) -> Connectivity:
    peers = frozenset(member["id"] for member in cluster["members"] if member["alive"]) - {cluster["node_id"]}
    return Connectivity(
        _has_network(system), peers, cluster["leader"] is not None and cluster["quorum"]["margin"] >= 0
    )
