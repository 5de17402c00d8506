"""The goal of a firmware rollout: to install new bundles, or to roll back to a version that the boards still have."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from shoal.firmware.device import DeviceStatus
from shoal.firmware.update import Firmware
from shoal.observe.cluster_view import ClusterMember
from shoal_host.ota.board import require_suitable, update_of
from shoal_host.ota.bundles import BundleFile
from shoal_host.ota.preflight import check_interfaces, check_levels, check_packages, overlay_warnings
from shoal_host.terminal.exits import USAGE, Failure
from shoal_host.terminal.risks import warn


class Goal:
    """What the operator asked a rollout to do: install firmware bundles, or roll back to a version.

    `str(goal)` does not depend on the computer that runs the rollout. `accepted` holds the warnings that the user has
    already seen. With `yes`, a board may lose its fallback. All methods may raise Failure.
    """

    def __init__(
        self,
        bundles: Sequence[BundleFile],
        back_to: str | None,
        *,
        force: bool,
        ignore_app: bool = False,
        yes: bool = False,
        disable: Collection[str] = (),
        accepted: Collection[str] = (),
    ) -> None:
        self._bundles = {each.compatible: each for each in bundles}
        self._yes = yes
        self._disable = disable
        self._accepted = accepted
        self.back_to = back_to
        self.force = force
        self.ignore_app = ignore_app
        if bool(bundles) == bool(back_to) or len(self._bundles) < len(bundles):
            raise Failure("pass either one bundle for each kind of board, or a version with --back-to", USAGE)

    def __str__(self) -> str:
        if self.back_to:
            return f"going back to version {self.back_to}"
        return ", ".join(
            f"version {each.firmware.version} for {kind} (SHA-256 {each.sha256})"
            for kind, each in sorted(self._bundles.items())
        )

    def bundle_for(self, status: DeviceStatus) -> BundleFile:
        """Return the bundle to install on the board that reported `status`."""
        system = status.system
        bundle = self._bundles.get(system.release.compatible)
        if bundle is None:
            raise Failure(
                f"no bundle fits {system.name}: add one built with --board {system.release.board}", USAGE
            )
        require_suitable(status, bundle, force=self.force)
        return bundle

    def firmware_for(self, status: DeviceStatus) -> Firmware:
        """Return the firmware that the board should run after the rollout."""
        if not self.back_to:
            return self.bundle_for(status).firmware
        update = update_of(status)
        for firmware in (update.running, update.previous):
            if firmware is not None and firmware.version == self.back_to:
                return firmware
        raise Failure(
            f"{status.system.name} does not have version {self.back_to}: roll out its bundle instead", USAGE
        )

    def check_levels(self, boards: Collection[DeviceStatus], members: Sequence[ClusterMember]) -> None:
        """Check that no board is too old for its bundle."""
        changes = [
            (it, bundle) for it in boards if (bundle := self._bundles.get(it.system.release.compatible))
        ]
        check_levels(changes, members, yes=self._yes)

    def preflight(self, boards: Collection[DeviceStatus]) -> None:
        """Check that the new firmware keeps each board's hardware interfaces and can load the user's packages."""
        if not self.back_to:
            check_interfaces([(each, self.bundle_for(each)) for each in boards], self._disable)
        changes = [
            (each, self.firmware_for(each), None if self.back_to else self.bundle_for(each).python)
            for each in boards
        ]
        check_packages(changes, ignore_app=self.ignore_app)
        warn(overlay_warnings(boards, self._bundles.values(), self._accepted))

    def is_reached(self, status: DeviceStatus) -> bool:
        """Return whether the board is running the intended firmware."""
        return update_of(status).running == self.firmware_for(status)

    def is_installed(self, status: DeviceStatus) -> bool:
        """Return whether the intended firmware is in the board's inactive slot."""
        update = update_of(status)
        return (update.previous if self.back_to else update.pending) == self.firmware_for(status)
