"""Finds the rules for the readings of a field, in a stream's description, its override and its last event."""

from __future__ import annotations

from contextlib import suppress

from shoal.errors import DatabaseCorrupt, StreamNotFound, StreamTombstoned
from shoal.model.descriptions.entities import ENTITY, READING, with_number
from shoal.model.descriptions.index import DescriptionIndex, rules_in
from shoal.model.descriptions.types import FieldOverride, Override
from shoal.model.series.judgement import FieldRules
from shoal.model.series.series import FieldPath, field_name
from shoal.store.pipeline.context import StoreContext
from shoal.store.reads.stream_reads import read_rows
from shoal.types import Event


async def field_rules(
    context: StoreContext,
    index: DescriptionIndex,
    stream_id: str,
    path: FieldPath,
    preview: FieldOverride | None = None,
) -> FieldRules:
    """Return the rules of a field. `preview` replaces its override."""
    said, override = index.layers(stream_id)
    if preview is not None:
        override = Override(fields={field_name(path): preview})
    if path == (READING,) and not said.fields and ENTITY.search(stream_id):
        # A missing or damaged stream needs no report here, because the read of its series reveals that.
        with suppress(StreamNotFound, StreamTombstoned, DatabaseCorrupt):
            _, rows = await read_rows(context, stream_id, None, 1, context.limits.page_bytes, backward=True)
            for row in rows:
                said = with_number(said, Event.of_row(row))
    return rules_in(said, override, path)
