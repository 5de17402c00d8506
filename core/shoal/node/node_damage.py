"""Decides what a running node does about damage in its databases.

A node whose log can rebuild the databases stops, and its next start does that. Any other node keeps working, unless
the damage could mislead it. A member meanwhile asks the others for a copy, and stops if it cannot apply an entry.
"""

# Damage is *misleading* if a lookup could give a wrong result without an error, as with an index that disagrees with
# its table. The node might then store an event twice.
#
# A node that keeps working frees no disk space in a damaged store. Removing rows would follow pointers that may be
# wrong, and destroy what can be salvaged.

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial

from shoal.base.findings import Finding
from shoal.errors import DatabaseCorrupt
from shoal.observe.advice import advise
from shoal.observe.incidents import Damaged, Setup
from shoal.storage.disk.workers import Worker
from shoal.storage.engine.damage import Damage, describe
from shoal.storage.engine.engine import Engine
from shoal.storage.journal.journal import Journal
from shoal.storage.node_setup import role_in
from shoal.storage.recovery import JOURNAL_MENDED, can_repair, mark_damaged, needs_copy_to_repair
from shoal.storage.tables.verify_store import Effect

_log = logging.getLogger("shoal.node")


class NodeDamage:
    """The known damage of a node. Implements `shoal.storage.engine.readers.DamageReports`."""

    def __init__(
        self,
        setup: Setup,
        engine: Engine,
        journal: Journal,
        writer: Worker,
        failed: Callable[[BaseException], None],
    ) -> None:
        self._setup = setup
        self._engine = engine
        self._journal = journal
        self._writer = writer
        self._failed = failed

    @property
    def known(self) -> tuple[Damage, ...]:
        """The damage that has not been repaired. Safe to read from any thread."""
        return self._engine.damage

    def setup(self) -> Setup:
        """Return the node's setup, with its present role."""
        # The role `cache` means that the log is in JetStream, from which the node can rebuild all its data.
        if self._setup.role == "cache":
            return self._setup
        return self._setup._replace(role=role_in(self._journal.configuration, self._setup.node_id))

    def repairs_itself(self) -> bool:
        """Whether the next start could replace the databases. Safe to call from any thread."""
        return self._setup.role == "cache" or can_repair(self._journal)

    def awaits_copy(self) -> bool:
        """Whether the node works with damage that only a copy from another member can repair."""
        return bool(self.known) and self._setup.role != "cache" and needs_copy_to_repair(self._journal)

    @property
    def advice(self) -> str:
        """The sentence that tells the operator what to do."""
        return advise(Damaged("copy"), self.setup()) if self.awaits_copy() else self.advice_when_stopped

    @property
    def advice_when_stopped(self) -> str:
        """Like `advice`, once the damage has stopped the node."""
        return advise(Damaged("restart" if self.repairs_itself() else None), self.setup())

    def findings(self) -> list[Finding]:
        """Return a finding for each damaged store, and for a journal that was damaged."""
        until = "" if self.repairs_itself() else ". Until then, the node frees no disk space"
        known = self.known
        stores = dict.fromkeys(each.store for each in known)
        return [
            Finding("damage", "critical", sentence, self.advice + until, store, {"salvage": bool(until)})
            for store, sentence in zip(stores, describe(known), strict=True)
        ] + [JOURNAL_MENDED] * self._journal.was_mended

    def report_effect(self, store: str, what: str, effect: Effect) -> None:
        """Like `report`, for what a verification has found."""
        self.report(Damage(store, effect.kind, what, effect.positions, effect.snapshot))

    def report(self, damage: Damage) -> None:
        """Remember damage, and stop the node if a restart repairs it or if it cannot safely continue."""
        # `note_damage` returns whether the damage is new.
        if self._engine.note_damage(damage):
            self.save()
            # A read or a verification has found this damage, so a member can still apply entries while it waits for its
            # copy. After a failed write it cannot, which is why `respond_to` makes no such exception.
            if self.awaits_copy() and all(each.kind != "misleading" for each in self.known):
                _log.error("%s (%s). %s", describe([damage])[0], damage.what, self.advice)
            else:
                self.respond_to(damage)

    def respond_to(self, damage: Damage) -> None:
        """Like `report`, for damage that a write has met, which the databases already remember."""
        message = f"{describe([damage])[0]} ({damage.what}). {self.advice_when_stopped}"
        if self.repairs_itself() or any(each.kind == "misleading" for each in self.known):
            self._failed(DatabaseCorrupt(message))
        else:
            # This is the first known damage.
            if len(self.known) == 1:
                # A worn disk seldom loses a single page, so the next start checks even a large file.
                self._writer.submit(partial(mark_damaged, self._engine.directory), _log_failure)
            _log.error("%s. Until then, the node keeps working, but frees no disk space", message)

    def save(self) -> None:
        """Write the known damage to disk in the background, if it has changed."""
        if self._engine.has_unsaved_damage:
            self._writer.submit(self._engine.save_damage)


def _log_failure(outcome: object) -> None:
    if isinstance(outcome, BaseException):
        _log.error("the check of the whole database at the next start cannot be requested: %s", outcome)
