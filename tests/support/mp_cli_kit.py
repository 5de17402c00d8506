"""`shoal mp` in this process, in the test's working directory."""

import json
from pathlib import Path

from cli_kit import run

KEYS = Path("shoal-mp")


def mp(*arguments, code=0, stdin=None):
    """All that the command prints for people."""
    result = run("mp", *map(str, arguments), stdin=stdin)
    assert result.exit_code == code, result.output
    return result.output


def mp_json(*arguments, **options):
    """The command's document, which must be all that it prints."""
    return json.loads(mp(*arguments, "--json", **options))


def read_json(path):
    return json.loads(Path(path).read_text())


def edit_json(path, **changes):
    Path(path).write_text(json.dumps(read_json(path) | changes))


def write_app(marker="first"):
    Path("app").mkdir(exist_ok=True)
    Path("app/app.py").write_text(f"MARKER = {marker!r}\nasync def main(device):\n    pass\n")
