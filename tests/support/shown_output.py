"""Compares the output that the manual shows, in lines that begin with `#>`, with what was really printed.

Each shown line must match a whole printed line, in order. `...` matches any text. Other lines may come in between, such
as the progress on a slow machine. All runs of white space are equal, because a table has tabs in a pipe.
"""

import re


def shown_in(block):
    return [line[3:] for line in block.splitlines() if line.startswith("#>")]


def first_missing(shown, printed):
    """Return the first shown line that was not printed, or None."""
    remaining = map(_normalised, printed.splitlines())
    for line in shown:
        if line.strip() not in ("", "..."):
            pattern = ".*".join(map(re.escape, _normalised(line).split("...")))
            if not any(re.fullmatch(pattern, each) for each in remaining):
                return line
    return None


def assert_printed(shown, printed):
    missing = first_missing(shown, printed)
    assert missing is None, f"the line {missing!r} is not at its place in:\n{printed}"


def _normalised(line):
    """The nodes of the tests listen on other ports than a reader's."""
    return re.sub(r"(127\.0\.0\.1):\d+", r"\1", " ".join(line.split()))
