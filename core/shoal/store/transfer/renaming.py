"""Replaces the prefix of a file's stream ids, as between a site and the centre to which its output sends."""

from __future__ import annotations

from shoal.errors import InvalidRequest
from shoal.model.encoding.names import SYSTEM_PREFIX, check_writable_stream_id
from shoal.store.common.checks import UNLIMITED


class Renaming:
    """Takes `remove` off the front of each stream id, and then puts `add` there. Either may be empty."""

    def __init__(self, remove: str, add: str) -> None:
        self.remove = remove
        self.add = add
        self.impossible: dict[str, str] = {}
        """Maps each new id so far that no store accepts to the reason."""
        self._had_prefix: set[bool] = set()
        """Whether the streams of the current file began with `add`. It has both values if only some did."""

    def begin_file(self) -> None:
        """Let `refuse_doubled_prefix` judge only the ids that follow."""
        self._had_prefix.clear()

    def refuse_doubled_prefix(self) -> None:
        """Raise InvalidRequest if all streams of the file had the prefix already, as in a centre's own export."""
        if self._had_prefix == {True} and not self.remove:
            raise InvalidRequest(
                f"all streams of the file have the prefix {self.add!r} already, so nothing of it was imported: leave "
                f"out --add-prefix. To double the prefix, pass --remove-prefix {self.add} --add-prefix {self.add * 2}"
            )

    def __call__(self, stream_id: str) -> str:
        """Return the new id. Raises InvalidRequest if the stream lacks the prefix."""
        # With a prefix, a system stream would pass for an ordinary one, and be stored.
        if stream_id.startswith(SYSTEM_PREFIX):
            return stream_id
        # Such a stream is probably another site's. It must neither join this site's streams nor vanish.
        if not stream_id.startswith(self.remove):
            raise InvalidRequest(
                f"the stream {stream_id!r} lacks the prefix {self.remove!r}, so nothing of its file was imported: "
                f"check --remove-prefix, or export with --pattern {self.remove + '*'!r}"
            )
        self._had_prefix.add(stream_id.startswith(self.add))
        renamed = self.add + stream_id.removeprefix(self.remove)
        try:
            check_writable_stream_id(renamed, UNLIMITED, "its new name")
        except InvalidRequest as error:
            self.impossible[renamed] = (
                f"which is {stream_id!r} in the file: {error.detail}. Import it with another prefix"
            )
        return renamed
