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
        renamed = self.add + stream_id.removeprefix(self.remove)
        try:
            check_writable_stream_id(renamed, UNLIMITED, "its new name")
        except InvalidRequest as error:
            self.impossible[renamed] = (
                f"which is {stream_id!r} in the file: {error.detail}. Import it with another prefix"
            )
        return renamed
