"""Wildcards of stream patterns. `*` matches any text and `?` one character, and the whole text must match."""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import partial
from operator import eq


def compile_wildcard(pattern: str) -> Callable[[str], bool]:
    """Return a function that tests a whole text against `pattern`, in at most len(pattern) * len(text) steps."""
    stars = pattern.count("*")
    if "?" not in pattern:
        if stars == 0:
            return partial(eq, pattern)
        if stars == 1 and pattern.endswith("*"):
            prefix = pattern[:-1]
            return lambda text: text.startswith(prefix)
    matches = re.compile(wildcard_to_regex(pattern), re.DOTALL).fullmatch
    return lambda text: matches(text) is not None


def wildcard_to_regex(pattern: str) -> str:
    """Translate `pattern` into a regular expression, for use with `re.fullmatch` and `re.DOTALL`.

    Atomic groups prevent backtracking, so the text between two stars matches only at its first occurrence. No match is
    lost, because the first occurrence leaves the most space for the rest of the pattern.
    """
    first, *runs = re.split(r"\*+", pattern)
    if not runs:
        return _literal(first)
    *middle, last = runs
    found = "".join(f"(?>.*?{_literal(run)})" for run in middle)
    # Check that enough text is left for `last`, jump to the end of the text, and look back for `last`.
    ending = f"(?=.{{{len(last)}}})(?>.*)(?<={_literal(last)})" if last else ".*"
    return _literal(first) + found + ending


def overlap(one: str, other: str, never_first: str = "") -> bool:
    """Return whether some text matches both patterns and does not begin with the character `never_first`.

    Neither pattern may begin with that character.
    """
    if "*" in one and "*" in other:
        # Compare only the text before the first star and after the last star. The middle parts never conflict, because
        # each pattern's star can match the other pattern's middle part.
        ones = one.split("*")
        others = other.split("*")
        ends = (*zip(ones[0], others[0], strict=False), *zip(ones[-1][::-1], others[-1][::-1], strict=False))
        return all(a == b or "?" in (a, b) for a, b in ends)
    fixed, pattern = (other, one) if "*" in one else (one, other)
    # `fixed` has no star, so it determines the text's length. Bit i of `places[c]` is set if `fixed[i]` is c. Bit i of
    # `reached` is set if the part of `pattern` read so far can match the first i characters of the text.
    places = dict.fromkeys((*fixed, "?"), 0)
    for index, character in enumerate(fixed):
        places[character] |= 1 << index
    reached = 1
    for character in pattern:
        if character == "*":
            reached = -(reached & -reached)  # set all bits from the lowest set bit upwards
        elif character == "?":
            reached <<= 1
        else:
            free = places["?"] & ~1 if character == never_first else places["?"]
            reached = (reached & (places.get(character, 0) | free)) << 1
    return bool(reached >> len(fixed) & 1)


def covers(wide: str, narrow: str) -> bool:
    """Return whether `wide` matches every text that `narrow` matches, in one step for each character of both."""
    # `text` is the shortest text that `narrow` matches. Bit i of `places[c]` is set if `text[i]` is c, and bit i of
    # `stars` if `narrow` has a star before `text[i]`.
    text = narrow.replace("*", "")
    places: dict[str, int] = {}
    stars = index = 0
    for character in narrow:
        if character == "*":
            stars |= 1 << index
        else:
            places[character] = places.get(character, 0) | 1 << index
            index += 1
    places["?"] = (1 << len(text)) - 1
    # A *gap* of `wide` is a run of wildcards that includes a star. Only a gap can match all that a star of `narrow`
    # stands for. Bit i of `reached` is set if the part of `wide` read so far can match the first i characters.
    reached = 1
    follows_gap = False
    for part in re.findall(r"[*?]+|[^*?]+", wide):
        if "*" in part:
            reached = -(reached & -reached) << part.count("?")  # all bits from the lowest set bit upwards
            follows_gap = True
            continue
        for character in part:
            reached = (reached & places.get(character, 0) & (-1 if follows_gap else ~stars)) << 1
            follows_gap = False
    return bool((reached if follows_gap else reached & ~stars) >> len(text) & 1)


def _literal(run: str) -> str:
    return ".".join(re.escape(part) for part in run.split("?"))
