"""Updates or rolls back one board, while its cluster keeps a quorum.

`shoal_host.ota.board` explains the phases of an update. In the phase "trying", a new version runs but is not confirmed.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, replace
from urllib.parse import urlsplit

from shoal.base.address import join_address
from shoal.errors import NotFound
from shoal.firmware.device import DeviceStatus
from shoal.firmware.status import REPAIR_PORT
from shoal.observe.cluster_view import ClusterMember
from shoal_host.admin.cluster_client import ClusterClient, open_cluster
from shoal_host.arguments.options import DEFAULT_URL, Target
from shoal_host.ota.board import Board, failure_count, require_suitable, update_of
from shoal_host.ota.bundles import BundleFile
from shoal_host.ota.preflight import check_interfaces, check_levels, check_packages, overlay_warnings
from shoal_host.ota.survey import prepare_restart
from shoal_host.terminal.exits import NOT_FOUND, USAGE, Failure
from shoal_host.terminal.risks import warn


@dataclass(frozen=True, slots=True)
class SingleUpdate:
    """Updates or rolls back the single board that `target` names.

    A board whose store is not working responds on a separate repair port. If `target` names that port, `store_url` is
    the board's usual address. All methods may raise ShoalError.
    """

    target: Target
    store_url: str | None
    allow_outage: bool
    ignore_app: bool = False

    async def push(
        self,
        bundle: BundleFile,
        *,
        force: bool,
        reboot: bool,
        yes: bool = False,
        disable: Collection[str] = (),
        accepted: Collection[str] = (),
    ) -> tuple[DeviceStatus, int]:
        """Install `bundle` on the board. Return the board's final status and the number of bytes sent.

        `accepted` holds the warnings that the user has already seen. With `yes`, the board may lose its fallback.
        """
        async with open_cluster(self.target) as cluster:
            board, store_url, members = await self._find(cluster)
            require_suitable(board.status, bundle, force=force)
            update = update_of(board.status)
            # The board already runs this bundle, as when an interrupted command is repeated, so only wait for the end
            # of any trial. --force installs it again, except during the trial, when that would overwrite the version to
            # fall back to.
            if update.running == bundle.firmware and (update.phase == "trying" or not force):
                await board.until_confirmed(bundle.firmware, failure_count(board.status))
                return board.status, 0
            check_levels([(board.status, bundle)], members, yes=yes)
            check_interfaces([(board.status, bundle)], disable)
            # Without a restart the user's program keeps running, so unsuitable packages cause only a warning.
            check_packages(
                [(board.status, bundle.firmware, bundle.python)], ignore_app=self.ignore_app or not reboot
            )
            warn(overlay_warnings([board.status], [bundle], accepted))
            sent_bytes = await board.install(bundle, force=force)
            if reboot:
                await self._prepare_restart(board, store_url)
                await board.restart("/reboot", bundle.firmware)
            return board.status, sent_bytes

    async def rollback(self) -> DeviceStatus:
        """Roll the board back, and return its status once it runs the previous version and no trial boot is pending."""
        async with open_cluster(self.target) as cluster:
            board, store_url, _ = await self._find(cluster)
            update = update_of(board.status)
            if update.previous is None and update.phase != "trying":
                raise Failure(
                    "the board has no previous version: push the bundle of an earlier one", NOT_FOUND
                )
            if update.previous is not None:
                check_packages([(board.status, update.previous, None)], ignore_app=self.ignore_app)
            await self._prepare_restart(board, store_url)
            await board.restart("/rollback", update.previous)
            return board.status

    async def _find(self, cluster: ClusterClient) -> tuple[Board, str, list[ClusterMember]]:
        """Return the board, the URL at which its store responds when it works, and the members that it knows."""
        (url,) = cluster.urls
        client = cluster.device(url)
        status = await client.status()
        try:
            view = await cluster.view(url)
        except NotFound:  # `url` does not serve the store's API, so it must be the agent's repair port.
            store_url = self.store_url or usual_store_url(url)
            return Board(status, client, cluster.device(store_url), ignore_app=self.ignore_app), store_url, []
        return Board(status, client, ignore_app=self.ignore_app), url, view.members

    async def _prepare_restart(self, board: Board, store_url: str) -> None:
        # A restart can cost the cluster its quorum only if this board's store runs. It runs if it is ready, or if
        # `_find` has reached it at the user's URL. `prepare_restart` checks the quorum and moves the leadership away.
        store_runs = board.status.system.store_ready or store_url == self.target.urls[0].rstrip("/")
        if store_runs and not self.allow_outage:
            async with open_cluster(replace(self.target, urls=(store_url,))) as cluster:
                await prepare_restart(cluster)


def usual_store_url(repair_url: str) -> str:
    """Return the URL of a board's store, given the URL of the repair port that is open while the store is down.

    Raises Failure if `repair_url` has a nonstandard port, as with port forwarding. The store's port is then unknown,
    and a wrong guess could send the access token to another server.
    """
    parts = urlsplit(repair_url)
    if parts.port != REPAIR_PORT:
        raise Failure(
            f"{repair_url} is a temporary repair port, which closes once the store works again: pass the board's usual "
            "address with --store-url",
            USAGE,
        )
    return f"{parts.scheme}://{join_address(parts.hostname or '', urlsplit(DEFAULT_URL).port or 0)}"
