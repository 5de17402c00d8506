"""Follows what each simulated disk proves to be committed, by the contents of entries and not by their marks."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable
from typing import Final

from shoal.raft.messages import NORMAL, Entry
from tests.support.simulation.sim_node import SimNode

_EVENT_ID: Final = re.compile(rb"event-\d{6}")


def event_id(number: int) -> str:
    """Returns an id that can be recognised in the bytes of a command."""
    return f"event-{number:06}"


def _events_in(entries: Iterable[Entry]) -> set[str]:
    return {found.decode() for entry in entries for found in _EVENT_ID.findall(entry.data)}


class Proofs:
    """A disk proves the commands that its node has applied, and those that another command follows in its journal.

    A power cut may cost it the proof of its last command, which then looks like an uncommitted tail.
    """

    def __init__(self, violations: list[str]) -> None:
        self.commands: defaultdict[SimNode, dict[int, Entry]] = defaultdict(dict)
        """The commands that each disk proves, by their index."""
        self.has_forked = False
        """Whether different entries were committed at one index, on whichever disks."""
        self.held: defaultdict[SimNode, set[str]] = defaultdict(set)
        """The ids of the events that each disk had at a start of its node, with or without a proof."""
        self._violations = violations
        self._first: dict[int, tuple[int, bytes]] = {}

    @property
    def last_index(self) -> int:
        """The highest index that any disk has ever proved."""
        return max(self._first)

    def committed(self, host: SimNode, entry: Entry) -> None:
        """Records that a disk proves an entry, which must not replace another that it has proved."""
        content = entry.term, entry.data
        self.has_forked |= self._first.setdefault(entry.index, content) != content
        known = self.commands[host].get(entry.index)
        if known is not None and (known.term, known.data) != content:
            self._violations.append(f"{host.board} has overwritten its committed entry {entry.index}")
        if entry.kind == NORMAL:
            self.commands[host][entry.index] = entry

    def started(self, host: SimNode, journal: Iterable[Entry]) -> None:
        """Records what a node has found in its journal."""
        commands = [entry for entry in journal if entry.kind == NORMAL]
        for entry in commands[:-1]:
            self.committed(host, entry)
        if commands and host.lost_power:
            self.commands[host].pop(commands[-1].index, None)
        self.held[host] |= self.proved(host) | _events_in(commands)

    def proved(self, host: SimNode) -> set[str]:
        """Returns the ids of the events that a disk proves."""
        return _events_in(self.commands[host].values())

    def roll_back(self, host: SimNode, commands: dict[int, Entry]) -> None:
        """Records that a disk has returned to the time when it proved `commands`."""
        self.commands[host], self.held[host] = dict(commands), set()
