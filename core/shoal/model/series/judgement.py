"""The one judgement of a reading, which series, roll-ups, latest values and alarms share.

Series, roll-ups and latest values leave out the readings that have *failed*. A *doubtful* reading stays in them, but
only a *usable* one ends an alarm's incident.
"""

from __future__ import annotations

from typing import Final, Literal, NamedTuple

from shoal.model.series.flags import Flag
from shoal.model.series.quantities import LOOSE_PROBE, Quantity, quantity_named
from shoal.model.series.series import FieldPath
from shoal.model.series.sieve import Sieve


class Verdict(NamedTuple):
    """What a reading is worth. `reason` says why it is not usable, as in "a bad q".

    `is_rating` says that the only doubt is the plain word "bad". The sensor may then work, and rate what it measures.
    """

    state: Literal["usable", "doubtful", "failed"]
    reason: str = ""
    is_rating: bool = False

    @property
    def has_failed(self) -> bool:
        """Whether the value is no reading."""
        return self.state == "failed"


USABLE: Final = Verdict("usable")
_CODE: Final = Verdict("failed", "a code for no value")
_INVALID: Final = Verdict("failed", "outside its valid range")
_MAYBE_CODE: Final = Verdict("doubtful", "perhaps a code for no value")


def judge(number: float | None, flag: Flag | None, quantity: Quantity, sieve: Sieve | None = None) -> Verdict:
    """Judge a reading by its number if it is one, by its bad flag, and by the owner's range in `sieve`."""
    if flag and flag.fails:
        return Verdict("failed", f"a bad {flag.name}")
    if number in quantity.codes:
        return _CODE
    if sieve and sieve.is_invalid(number):
        return _INVALID
    # A field such as `t` may be a temperature.
    if number == LOOSE_PROBE and not quantity.is_known:
        return _MAYBE_CODE
    return Verdict("doubtful", f"a bad {flag.name}", flag.is_rating) if flag else USABLE


class FieldRules(NamedTuple):
    """What the sensor and its owner have declared about the readings of one field.

    - `declared` is the quantity, if they have named a well-known one. `has_unit` says that they have named any.
    - `has_valid` says that the owner's range in `sieve` replaces the quantity's codes.
    - `pace_us` is the override `reports_every`.
    - `resets` is false for a counter that may run backwards.
    """

    declared: Quantity | None = None
    has_unit: bool = False
    has_valid: bool = False
    sieve: Sieve | None = None
    pace_us: int | None = None
    resets: bool = True

    def quantity(self, stream_id: str, event_type: str, path: FieldPath) -> Quantity:
        """Return what the field measures in the events of one type."""
        found = self.declared or quantity_named(stream_id, event_type, path)
        if self.has_valid:
            return found._replace(codes=(), is_known=True)
        return found._replace(is_known=True) if self.has_unit else found

    def continued_by(self, newer: FieldRules) -> FieldRules:
        """Return the rules for this field's readings in the series of a stream that continues it."""
        return self._replace(
            declared=self.declared or newer.declared,
            has_valid=self.has_valid or newer.has_valid,
            sieve=self.sieve.combined(newer.sieve) if self.sieve else newer.sieve,
        )
