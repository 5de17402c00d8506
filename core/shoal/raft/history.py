"""Gives each history (timeline) of a cluster an id. Event positions are comparable only within one history.

A restored or recovered cluster may have lost acknowledged events, and reuses their positions. It therefore starts a new
history, by putting a new random *history mark* into its Raft configuration. A cluster that has lost events in a fork
keeps its members, so it keeps their mark too, and adds a second one.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import lru_cache
from hashlib import blake2b

from shoal.raft.log import Configuration
from shoal.raft.retired import MARK_BYTES, Retired, history_mark, shortened


def mark_of(configuration: Configuration) -> bytes:
    """Return the first history mark of a configuration, or b"" if it has none, as in clusters of the first release."""
    marks = Retired.decode(configuration.retired_keys).history_marks
    return marks[0] if marks else b""


def began_with_fork(configuration: Configuration) -> bool:
    """Return whether `after_fork` has begun the history of a configuration."""
    return len(Retired.decode(configuration.retired_keys).history_marks) > 1


def with_new_history(configuration: Configuration, random_bytes: bytes) -> Configuration:
    """Return `configuration` with a new history mark, which says that positions may now refer to other events."""
    retired = Retired.decode(configuration.retired_keys)
    return retired._replace(history_marks=(history_mark(random_bytes),)).stored_in(configuration)


def after_fork(
    before: Configuration, others: Iterable[bytes], entropy: Callable[[int], bytes]
) -> Configuration:
    """Return the configuration with a new history, which retires the incarnations of the members on the other side."""
    kept_mark = mark_of(before) or history_mark(entropy(MARK_BYTES))
    return Retired(
        history_marks=(kept_mark, history_mark(entropy(MARK_BYTES))),
        identities=(*Retired.decode(before.retired_keys).identities, *map(shortened, others)),
    ).stored_in(before)


def history_id(configuration: Configuration, cluster_id: str, created_index: int) -> str:
    """Return 16 hexadecimal digits that identify a store's timeline of events, the same on every member.

    The id depends on `created_index`, the entry that created the store, because a recreated store reuses positions.
    """
    return _id_of(configuration.retired_keys, cluster_id, created_index)


def lineage(own: str, origins: Mapping[str, int], created_index: int) -> list[str]:
    """Name the present history of a store, and then those from which it descends. No other store has any such name.

    `own` is the history id of the whole log. `origins` has the last entry that the log has of each former history, or 0
    if that is not known.
    """
    # A store that was created after a history had ended is not the one which that history has created at this index.
    shared = [history for history, last in origins.items() if last == 0 or last >= created_index]
    return [f"{history}-{created_index}" for history in dict.fromkeys([own, *reversed(shared)])]


@lru_cache(maxsize=1024)
def _id_of(retired_keys: bytes, cluster_id: str, created_index: int) -> str:
    """Compute `history_id`. The result is cached, because every HTTP response carries it."""
    marks = b"".join(Retired.decode(retired_keys).history_marks)
    whole = b"%d:%b:%b" % (created_index, marks, cluster_id.encode())
    return blake2b(whole, digest_size=8).hexdigest()
