"""Makes this board a member with an invitation. A run may be interrupted anywhere, and the next one continues.

Keys and settings are collected in a draft, which gets its final name only after the node's former data has been moved
aside. So the former events and tokens never meet the cluster's keys.
"""

from __future__ import annotations

import asyncio
import shutil
import time
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path
from typing import Final

from shoal.cluster.enrolment.applicant import ask_inviter
from shoal.cluster.enrolment.join_tokens import TokenText
from shoal.cluster.enrolment.messages import Stage, Welcome
from shoal.errors import ConfigError, EnrolmentRefused, Unreachable
from shoal.security.own_authority import adopt_authority
from shoal.storage.disk.generation import layout_of
from shoal.storage.recovery import Lock
from shoal.system.durable import move_durably, write_durably
from shoal.system.node_files import MEMBER_DIR, entries_of, set_aside
from shoal_host.admin.data_owner import owner_of
from shoal_host.invitations.board import Board, write_settings
from shoal_host.invitations.text import Invitation
from shoal_host.local.data_dir import in_use
from shoal_host.local.service import AGENT_NAME_FILE
from shoal_host.terminal.exits import CONFLICT, UNAVAILABLE, USAGE, Failure, one_line
from shoal_host.terminal.output import note

POLL_S: Final = 1.0
ATTEMPTS: Final = 8
"""How often in a row the inviter may be unreachable while the node joins."""


class Joiner:
    """The use of one invitation on one board. All calls block."""

    def __init__(self, invitation: Invitation, board: Board) -> None:
        self._invitation = invitation
        self._board = board
        self._addresses = invitation.addresses
        self._final = board.data_dir / MEMBER_DIR
        self._receipt = self._final / f"invitation-{invitation.id}"
        """The file that records the progress: missing at first, empty while the node joins, then the last report."""

    def run(self, confirm: Callable[[str], None]) -> str:
        """Join, and return a report. `confirm` asks a question, and raises on a no. Raises ShoalError, OSError."""
        board = self._board
        if not self._receipt.exists():
            self._prepare(confirm)
        if report := self._receipt.read_text("utf-8"):
            note("this board has used the invitation already; `shoal cluster status` shows the present state")
        else:
            # A service (`system`) is always restarted. Otherwise `restart` asks the owner to start the node.
            if board.system is not None or not in_use(board.data_dir):
                board.restart()
            report = self._follow()
            write_durably(self._receipt, report.encode())
        with suppress(
            Unreachable, EnrolmentRefused
        ):  # this only lets the inviter end, which it may have done
            self._ask(self._final, "joined")
        return report

    def _prepare(self, confirm: Callable[[str], None]) -> None:
        """Get keys and settings from the inviter, stop the node, and move its former data aside."""
        board = self._board
        data_dir = self._board.data_dir
        if board.system is None and in_use(data_dir):
            raise Failure(f"a node is running on {data_dir}: stop it, and run this command again", CONFLICT)
        if layout_of(board.config()).other_directories:
            raise Failure(
                "a store of this node has a directory of its own: remove that setting, and run this again",
                USAGE,
            )
        aside = data_dir / f"before-join-{self._invitation.id}"
        # The inviter is told whose data would be given up, so that it can refuse if that is one of its members.
        former = ""
        with suppress(ConfigError):  # the directory is new, or its journal is damaged
            owner = owner_of(data_dir)
            former = f"{owner.node_id}@{owner.cluster_id}"
        if entries_of(data_dir, "history", "membership"):
            confirm(
                "This node has events or tokens of its own, and only an empty node can join. They will not be part "
                f"of the cluster. Move them to {aside}?"
            )
        draft = data_dir / f"joining-{self._invitation.id}"
        note(f"asking {' or '.join(self._addresses)} for the certificate of {self._invitation.node_id}")
        try:
            welcome = self._ask(draft, "asking", former)
        except Unreachable as error:
            raise _gone(error, "The node was not changed") from error
        authority = welcome.https_authority
        write_settings(draft, welcome.settings | ({"http.tls": "auto"} if authority else {}), welcome.secret)
        write_durably(draft / AGENT_NAME_FILE, self._invitation.node_id.encode())
        write_durably(draft / self._receipt.name, b"")
        board.stop()
        with closing(Lock(data_dir)):
            set_aside(entries_of(data_dir, "history", "membership"), aside)
            if authority is not None:
                adopt_authority(data_dir, authority)
            move_durably(draft, self._final)
        for unused in data_dir.glob("joining-" + "[0-9a-f]" * len(self._invitation.id)):
            shutil.rmtree(unused)
        if aside.exists():
            note(f"the former events and tokens are in {aside}; from now on, use the cluster's tokens")

    def _follow(self) -> str:
        """Show the inviter's reports until the node votes, and return the last."""
        shown = ""
        failures = 0
        while True:
            try:
                welcome = self._ask(self._final, "starting")
            except Unreachable as error:
                if (failures := failures + 1) == ATTEMPTS:
                    raise _gone(
                        error, "If `shoal cluster status` lists this node, it needs nothing more"
                    ) from error
                text = "the inviter does not respond; trying again"
            else:
                if welcome.votes:
                    return welcome.progress
                text = welcome.progress
                failures = 0
            if text not in {shown, ""}:
                note(one_line(shown := text))
            time.sleep(POLL_S)

    def _ask(self, directory: Path, stage: Stage, former: str = "") -> Welcome:
        """Report `stage` to the inviter, and return its response. Raises EnrolmentRefused, Unreachable.

        Later calls use only the first address that has responded.
        """
        invitation = self._invitation
        problems = []
        token = TokenText(invitation.fingerprint, invitation.secret)
        for address in self._addresses:
            try:
                welcome = asyncio.run(
                    ask_inviter(address, token, directory, invitation.node_id, stage, former)
                )
            except Unreachable as error:
                problems.append(str(error))
            except EnrolmentRefused as error:
                if error.reason not in _REFUSALS:
                    raise
                advice = "make a new one with `shoal cluster invite`"
                raise EnrolmentRefused(f"{_REFUSALS[error.reason]}: {advice}", reason=error.reason) from error
            else:
                self._addresses = (address,)
                return welcome
        raise Unreachable("; ".join(problems))


_REFUSALS: Final = {
    "unknown-token": "this invitation has expired, was used, or was altered",
    "used-token": "another board has used this invitation",
    "other-node": "the name in this invitation was altered",
}


def _gone(error: Unreachable, state: str) -> Failure:
    return Failure(
        f"the inviter was not reached ({error}). If `shoal cluster invite` has ended, the invitation was used or "
        f"has expired: see what it printed, and make a new one. Otherwise check the network, and run this command "
        f"again. {state}",
        UNAVAILABLE,
    )
