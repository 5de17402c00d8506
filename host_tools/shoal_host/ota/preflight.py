"""Checks, before any board is updated, that it can fall back, and that the user's program can still run.

The firmware must keep the Python version, the interfaces and the overlay's files that the program needs.

For example, `shoal app push` has installed a package that was compiled for Python 3.11, and the new firmware has 3.13.
*Interfaces* are those of the pin header, such as 1-wire. The *overlay* is the files that `shoal image build --overlay`
has added to an image.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from typing import Final

from shoal.base.oldest_release import OLDEST_RELEASE
from shoal.firmware.device import DeviceStatus
from shoal.firmware.update import Firmware
from shoal.observe.cluster_view import ClusterMember
from shoal_host.image.overlay_record import dropped_files
from shoal_host.ota.board import app_is_failing, update_of
from shoal_host.ota.bundles import BundleFile
from shoal_host.ota.waiting import ProgressLog
from shoal_host.terminal.exits import USAGE, Failure

# Firmware bundles up to this feature level do not record their Python version. If such a bundle is based on Debian, its
# version is `_UNNAMED_PYTHON`.
_UNNAMED_LEVEL: Final = 2
_UNNAMED_PYTHON: Final = "3.11"
_OVERLAY_LEVEL: Final = 4
"""Firmware bundles below this feature level do not record their overlay."""
_REMEDY: Final = "add --ignore-app, and run `shoal app push` again after the update"


def check_levels(
    changes: Sequence[tuple[DeviceStatus, BundleFile]], members: Sequence[ClusterMember], *, yes: bool
) -> None:
    """Raise Failure if boards are too old to run beside their next firmware, or without `yes` to fall back from it.

    `members` are those of the boards' cluster, if they are known.
    """
    oldest_level = max((bundle.oldest_level for _, bundle in changes), default=1)
    cards = {
        it.system.name for it, bundle in changes if it.system.release.feature_level < bundle.oldest_level
    }
    peers = {each.id for each in members if 0 < each.latest_level < oldest_level}  # 0 means unknown
    if len(members) > 1 and (old := cards | peers):
        raise Failure(
            f"no board was changed. A release before {OLDEST_RELEASE} runs on {', '.join(sorted(old))}, and the new "
            f"version refuses such members. First roll out a bundle that shoal {OLDEST_RELEASE}.0 has built, and then "
            "this one",
            USAGE,
        )
    if cards and not yes:
        raise Failure(
            f"no board was changed. A release before {OLDEST_RELEASE} runs on {', '.join(sorted(cards))}, so the board "
            f"cannot fall back or be rolled back: the new version raises its data to feature level {oldest_level} at "
            "the first start. Save the data with `shoal backup FILE`, and then add --yes. To keep the way back, or if "
            f"the board is in a cluster, first install a bundle that shoal {OLDEST_RELEASE}.0 has built",
            USAGE,
        )


def check_packages(changes: Iterable[tuple[DeviceStatus, Firmware, str | None]], *, ignore_app: bool) -> None:
    """Warn about boards whose program has compiled packages that will not load after the update.

    Raises Failure if the update would stop a working program. Each item of `changes` is a board's status, its next
    firmware, and that firmware's Python version if known.
    """
    refused = []
    for status, firmware, recorded_python in changes:
        # `selector` is the mechanism that chooses the slot to boot. U-Boot is taken as the sign of a Debian image.
        is_unnamed = firmware.feature_level <= _UNNAMED_LEVEL and status.system.release.selector == "u-boot"
        python = recorded_python or (_UNNAMED_PYTHON if is_unnamed else None)
        # Skip a board that has no program, or whose next Python is unknown or the same. Also skip one whose firmware is
        # on trial: it takes no new bundle, and can only return to the version that it has just left.
        if status.app is None or python in {None, status.python} or update_of(status).phase == "trying":
            continue
        name = status.system.name
        change = f"Python changes from {status.python} to {python}"
        if status.compiled_packages is None:
            remedy = "run `shoal app push` again after the update" if ignore_app else _REMEDY
            ProgressLog(name).report(
                f"{change}, and this board cannot tell whether its program has compiled packages. If so, {remedy}."
            )
        elif stale := sorted(
            each for each, built_for in status.compiled_packages.items() if built_for != python
        ):
            problem = f"{change}, so these compiled packages of the program will not load: {', '.join(stale)}"
            if ignore_app or app_is_failing(status):
                ProgressLog(name).report(f"{problem}. Run `shoal app push` again after the update.")
            else:
                refused.append(f"On {name}, {problem}.")
    if refused:
        raise Failure(f"no board was changed. {' '.join(refused)} To go ahead, {_REMEDY}", USAGE)


def overlay_warnings(
    boards: Iterable[DeviceStatus], bundles: Collection[BundleFile], known: Collection[str] = ()
) -> list[str]:
    """Return a warning for each board that would lose files of its overlay, except the warnings in `known`."""
    warnings = []
    for system in (status.system for status in boards):
        for bundle in (each for each in bundles if each.compatible == system.release.compatible):
            if dropped := dropped_files(system.release.overlay, bundle.overlay):
                # An empty record means "no overlay" only if the bundle is new enough to have recorded one.
                is_certain = bundle.overlay or bundle.firmware.feature_level >= _OVERLAY_LEVEL
                verb = "would drop" if is_certain else "is too old to record its overlay, and may drop"
                warnings.append(
                    f"{bundle.path} {verb} files that --overlay added on {system.name}: {dropped}. "
                    "To keep them, build the image with that --overlay, and make its bundle again"
                )
    return [warning for warning in warnings if warning not in known]


def check_interfaces(changes: Iterable[tuple[DeviceStatus, BundleFile]], disable: Collection[str]) -> None:
    """Raise Failure if a firmware bundle would turn off a hardware interface that is enabled on its board.

    Interfaces listed in `disable` may be turned off. The check is needed because a program usually keeps running
    without its sensor, so the health checks would still pass.
    """
    refused = []
    all_lost: set[str] = set()
    for status, bundle in changes:
        if lost := set(status.system.release.interfaces).difference(bundle.interfaces, disable):
            refused.append(f"{bundle.path} would turn off {', '.join(sorted(lost))} on {status.system.name}.")
            all_lost |= lost
    if refused:
        to_keep, to_drop = (
            " ".join(f"{option} {name}" for name in sorted(all_lost)) for option in ("--enable", "--disable")
        )
        raise Failure(
            f"no board was changed. {' '.join(refused)} Build the image and its bundle again, and add {to_keep}. "
            f"If nothing is attached there, run this command with {to_drop}",
            USAGE,
        )
