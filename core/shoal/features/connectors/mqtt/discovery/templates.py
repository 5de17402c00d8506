"""Finds the field that one of Home Assistant's value templates reads, without evaluating the template."""

# A template is Jinja text, in which `value` is the payload and `value_json` is the decoded payload. For example:
# - `{{ value_json.ENERGY.Power | round(1) }}` reads `ENERGY.Power`, and is plain.
# - `{{ value_json.level * 10 }}` reads `level`, but is not plain, so the sensor's unit does not fit the stored value.
# - `{{ value_json.a + value_json.b }}` reads no single field.
#
# In the patterns, `repeated(x)` matches x any number of times, without backtracking.

from __future__ import annotations

import re
from typing import Final, NamedTuple

from shoal.base.patterns import repeated
from shoal.model.series.series import field_name, is_index

_CHARACTERS: Final = 1_000
_QUOTED: Final = r"""(?:'[^'\\]*+'|"[^"\\]*+")"""
_LITERAL: Final = rf"(?:{_QUOTED}|-?[\d.]++|[Tt]rue|[Ff]alse|[Nn]one)"
# This matches one step of a path, with a group for each form: `.get('key')`, `.key`, and `['key']` or `[0]`.
_STEP: Final = re.compile(
    rf"\.get\( ?({_QUOTED}) ?(?:, ?(?:{_LITERAL}|\{{\}}) ?)?\)|\.(\w++)(?!\()|\[ ?({_QUOTED}|\d++) ?\]"
)
# This matches `value`, or `value_json` with its steps in group 1, as in `value_json.ENERGY['Power']`.
_REFERENCE: Final = re.compile(rf"(?<![\w.'\"])value(?:_json({repeated(_STEP.pattern)}))?(?!\w)")
_ARGUMENTS: Final = r"(?:\(" + repeated(rf"(?:\w+=)?{_LITERAL},?") + r"\))?"
# In these patterns, @ stands for the field, and there are no spaces. The second argument of `int` is a base.
_FILTER: Final = (
    rf"\|(?:(?:float|round|is_defined|default|d|string|trim|truncate|lower|upper){_ARGUMENTS}"
    rf"|int(?:\((?:(?:default=)?{_LITERAL})?\))?)"
)
# This matches an expression that only converts or tidies the field, such as `float(@)|round(1)`, but not `@*10`.
_PLAIN: Final = re.compile(repeated(r"(?:float|int)?\(") + "@" + repeated(rf"{_FILTER}|(?:,{_LITERAL})?\)"))
_OUTPUT: Final = re.compile(r"\{\{-?(.*?)-?\}\}")
_CONDITION: Final = re.compile(r"\{%-? ?(?:if|elif|else|endif)\b.*?%\}")


class Reading(NamedTuple):
    """The field that a template reads, or None if it reads none or several. `plain` means that it shows it as it is."""

    field: str | None
    plain: bool


def reading_of(template: object) -> Reading:
    """Return what a template reads. Without a template, the whole payload is the value."""
    if template is None or template == "":
        return Reading("value", plain=True)
    # An @ of the template's own would be mistaken for the stand-in of the field below.
    if not isinstance(template, str) or len(template) > _CHARACTERS or "@" in _REFERENCE.sub("", template):
        return Reading(None, plain=False)
    template = " ".join(template.split())
    # A condition only chooses between the field and a substitute, so the branches alone decide.
    shown = [each.strip() for each in _CONDITION.split(template) if _REFERENCE.search(each)]
    if len(shown) == 1 and (output := _OUTPUT.fullmatch(shown[0])):
        expression, _, condition = output[1].partition(" if ")
        is_plain = _PLAIN.fullmatch(_REFERENCE.sub("@", expression).replace(" ", ""))
        # In `(value if value else 0) * 10`, the part before `if` looks plain. Only its open bracket shows otherwise.
        is_whole = expression.count("(") == expression.count(")")
        # The `else` branch must be a mere substitute, which does not read the payload.
        if is_plain and is_whole and not _REFERENCE.search(condition.partition(" else ")[2]):
            return Reading(_field_in(expression), plain=True)
    return Reading(_field_in(template), plain=False)


def _field_in(text: str) -> str | None:
    paths = {
        tuple(step[2] or _unquoted(step[1] or step[3]) for step in _STEP.finditer(found[1] or ""))
        for found in _REFERENCE.finditer(text)
    }
    # A template may first test whether the objects around the field exist.
    longest = max(paths, key=len, default=None)
    if longest is None or any(path != longest[: len(path)] for path in paths):
        return None
    # A payload that is not an object is stored in the field `value`. So `value_json[0]`, an item of an array, has the
    # path ("value", "0"). With quotes, `value_json['0']` is the key of an object, and gets no such prefix.
    in_array = longest and is_index(longest[0]) and not re.search(r"value_json(?:\.get\(|\[) ?['\"]", text)
    return field_name(("value", *longest) if in_array or not longest else longest)


def _unquoted(key: str) -> str:
    return key if key.isdigit() else key[1:-1]
