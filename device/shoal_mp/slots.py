"""Which of the application directories `a` and `b` runs, and how a new version is tried.

The state is one JSON object, which is replaced atomically:

- `slot`, `version`: the confirmed application.
- `trial`: the version in the other slot that is being tried, or 0. `starts` and `failures` count for it.
- `rejected`: the last version that was refused or failed.
- `report`: the type and data of an outcome that is not in the log yet.
"""

import json

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

STATE_FILE = "boot.st"
BOOT_VERSION = 1  # rises when applications get something that older copies of this package lack
MAX_MANIFEST_BYTES = 4096


def decode(text: str | bytes = "{}") -> "dict[str, Any]":
    """The state that is in the text of STATE_FILE; by default that of a device without the file."""
    state = {"slot": "a", "version": 0, "trial": 0, "rejected": 0, "report": None}
    state.update(json.loads(text))
    return state


def encode(slot: str, version: int) -> bytes:
    """The content of STATE_FILE for an application that was deployed by cable."""
    return json.dumps({"slot": slot, "version": version}).encode()


def other(slot: str) -> str:
    """The slot that is not `slot`."""
    return "b" if slot == "a" else "a"


def is_file_name(name: str) -> bool:
    """Whether a file of this name stays inside its slot on every file system."""
    unusual = name.lower().strip("abcdefghijklmnopqrstuvwxyz0123456789_-.")
    return 0 < len(name) <= 64 and name[0] not in ".-" and not unusual
