"""What a node tells its owner. Programs decide by `kind`, `level` and `data`, and never by the words.

Several findings can be symptoms of one *cause*. For example, `disk-low` and `disk-filling` are both marked with
`due_to("disk-full")`, so `one_per_cause` merges them. Findings whose cause nobody has named in this way stay separate.
"""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from typing import Any, Literal, get_args

import msgspec

from shoal.base.text import counted

Level = Literal["info", "warning", "critical"]
STALLED_MS = 30_000
"""A long job is a problem once it has made no progress for this long."""
_QUOTED = 3


class Finding(msgspec.Struct, frozen=True):
    """A problem or a notice: `what` is wrong, and the `remedy` says what to do.

    `kind` is a stable name, such as `damage`. `subject` tells several findings of one kind apart, and stays the same
    while a problem lasts, although its words may change. `data` has the values that a program needs.
    """

    kind: str
    level: Level
    what: str
    remedy: str
    subject: str = ""
    data: dict[str, Any] = {}

    def __str__(self) -> str:
        return f"{self.what}. {self.remedy}" if self.remedy else self.what

    @property
    def cause(self) -> str:
        """The name of the underlying problem, which stays the same whichever of its symptoms are found."""
        return self.data.get("cause") or f"{self.kind} {self.subject}".rstrip()

    def due_to(self, cause: str | None) -> Finding:
        """Return this finding as a symptom of `cause`, if there is one."""
        return msgspec.structs.replace(self, data=self.data | {"cause": cause}) if cause else self

    def in_store(self, store: str) -> Finding:
        """Return this finding as one of `store`, whose names may occur in other stores too."""
        return msgspec.structs.replace(
            self, subject=f"{store}/{self.subject}", data=self.data | {"store": store}
        )


def one_per_cause(findings: Sequence[Finding]) -> list[Finding]:
    """Merge the findings of each cause into the most severe one, and return the most severe first."""
    named_causes = {each.data.get("cause") for each in findings}
    groups: dict[str | int, list[Finding]] = {}
    for number, each in enumerate(sorted(findings, key=lambda each: -get_args(Level).index(each.level))):
        groups.setdefault(each.cause if each.cause in named_causes else number, []).append(each)
    return [*map(_merged, groups.values())]


def _merged(group: list[Finding]) -> Finding:
    # The first finding after this sort supplies the kind and the remedy. Among the most severe, prefer one from the
    # firmware (`board`), which knows the hardware best, and then the cause itself to its symptoms.
    group = sorted(
        group, key=lambda each: (each.level != group[0].level, each.kind != "board", "cause" in each.data)
    )
    texts = [*dict.fromkeys(each.what for each in group)]
    more = f"; and {len(texts) - _QUOTED:,} more" if len(texts) > _QUOTED else ""
    data = {key: value for each in reversed(group) for key, value in each.data.items()}
    # A symptom that holds events keeps the sentence that says how to release them.
    releases = (each.data["release"] for each in group[1:] if "release" in each.data)
    remedy = ". ".join(
        [group[0].remedy, *dict.fromkeys(each for each in releases if each not in group[0].remedy)]
    )
    return msgspec.structs.replace(group[0], what="; ".join(texts[:_QUOTED]) + more, remedy=remedy, data=data)


def label(store: str, noun: str, name: str) -> str:
    """Name a part of a store, such as an alarm."""
    return f"{noun} {name}" + ("" if store == "main" else f" of store {store}")


def command(store: str, *words: str) -> str:
    """Return a `shoal` command for a remedy, ready to be pasted."""
    return f"`{shlex.join(('shoal', *words, *(() if store == 'main' else ('--store', store))))}`"


def parked_events(store: str, owner: str, name: str, count: int) -> Finding:
    """Report the parked events of an `owner`, which is "subscription" or "output"."""
    why, again = (command(store, owner, verb, name) for verb in ("parked", "replay"))
    what = f"{label(store, owner, name)} has {counted(count, 'parked event')}"
    remedy = f"see why with {why}, correct that, and run {again}. They count until they are processed"
    return Finding(f"{owner}-parked", "warning", what, remedy, name, {"count": count}).in_store(store)
