"""Keeps a store's registry of the sites that send to it, and each sender's record, in private documents."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from shoal.base.findings import Finding
from shoal.errors import AlreadyExists, Unavailable
from shoal.model.sites.findings import Listed, findings_of
from shoal.model.sites.registry import (
    Faults,
    Record,
    Registry,
    Sender,
    key_of,
    with_sender,
    with_tally,
    with_unknown,
    without_findings,
)
from shoal.model.sites.reports import REGISTRY, Report, Standing
from shoal.store.documents import Draft, RevisedDocuments, Revision
from shoal.store.pipeline.context import StoreContext

UNKNOWN_EVERY_US: Final = 60_000_000
"""How often the time is saved for an output that sends no reports."""
_decode_record: Final = msgspec.json.Decoder(Record | None).decode


class Sites:
    """The sites of one store. Any member may call the methods, which all may raise Unavailable."""

    def __init__(self, context: StoreContext, documents: RevisedDocuments) -> None:
        self._context = context
        self._documents = documents
        # Without this, the sites that connect at once would keep making each other's saves fail.
        self._changing = asyncio.Lock()

    async def admit(self, report: Report | None, token: str, *, has_receipt: bool) -> None:
        """Enter the sender of a request into the registry. Raises AlreadyExists if it is refused, InvalidRequest."""
        key = key_of(report, token)
        known = (await self._registry()).value.get(key)
        if known and (
            report is None or (known.state, known.token, known.merges) == ("sending", token, report.merges)
        ):
            return
        if report is None:
            await self._change(partial(with_unknown, token=token))
            return
        registry = await self._change(
            partial(with_sender, report=report, token=token, has_receipt=has_receipt)
        )
        if registry[key].restored_from:
            raise AlreadyExists(
                "this store was restored from the backup of another site, whose events would be stored twice. "
                "Start a new site empty. To send from this store anyway, add --merge",
                prefix=report.prefix,
            )
        if registry[key].state == "refused":
            whose = f"the prefix {report.prefix!r}" if report.prefix else "the streams without a prefix"
            raise AlreadyExists(
                f"another store already sends under {whose}. Give this output its own --prefix. "
                "If this store replaces the other, or their streams shall merge, add --merge",
                prefix=report.prefix,
            )

    async def standing(self, report: Report) -> Standing:
        """Return what is on record about a sender that was admitted."""
        await self._context.read_barrier(None)
        registry = (await self._registry()).value
        key = key_of(report, "")
        own = await self._record(key, registry[key]) if key in registry else Record(key)
        replaced = await self._replaced(registry, report)
        former = _latest_of_origin(replaced, report)
        ends = (record.tally.epoch_us if record.tally else 0 for _, record in replaced)
        return Standing(
            own.tally, own.output_id, own.run, former.tally if former else None, min(ends, default=None)
        )

    async def next_record(self, report: Report | None, token: str, *, has_events: bool) -> Draft | None:
        """Return the sender's record after a request, for the caller to save, or None if it stays as it is."""
        registry = (await self._registry()).value
        key = key_of(report, token)
        if key not in registry:
            return None
        document = await self._document(registry[key])
        record = updated = _record_in(document, key)
        now_us = self._context.clock_state().reading.epoch_us
        if report is not None and report.tally is not None:
            if record.run not in {report.run, report.follows}:
                raise Unavailable("the store was rolled back, or the sender was copied: connect again")
            is_first = record.tally is None
            former = _latest_of_origin(await self._replaced(registry, report), report) if is_first else None
            updated = replace(
                with_tally(record, report, report.tally, former), noted_in=self._context.history()
            )
        if has_events and (report is not None or abs(now_us - (record.sent_us or 0)) >= UNKNOWN_EVERY_US):
            updated = replace(updated, sent_us=now_us)
        return None if updated == record else (document, msgspec.json.encode(updated))

    async def listed(self) -> list[Listed]:
        """Return all senders with their records."""
        registry = (await self._registry()).value
        return [(sender, await self._record(key, sender)) for key, sender in registry.items()]

    async def findings(self) -> list[Finding]:
        """Say what may be wrong with the copy of each site."""
        return findings_of(self._context.name, self._context.history(), await self.listed())

    async def dismiss(self, name: str) -> bool:
        """End the findings of a site, and return whether the site is known."""

        async def clear(key: str, sender: Sender) -> None:
            document = await self._document(sender)
            if (record := await self._record(key, sender)).tally is not None:
                await self._save(document, replace(record, faults=Faults(), noted_in=self._context.history()))

        senders = await self._named(name)
        for key, sender in senders.items():
            await self._documents.update(partial(clear, key, sender))
        await self._change(partial(without_findings, name=name))
        return bool(senders)

    async def forget(self, name: str) -> bool:
        """Remove a site from the registry, which frees its prefix. Return whether it was known."""
        is_known = await self.dismiss(name)  # If it returns, its records must not bring the findings back.
        await self._change(
            lambda registry: {key: each for key, each in registry.items() if each.name != name}
        )
        return is_known

    async def _named(self, name: str) -> Registry:
        await self._context.read_barrier(None)
        return {key: each for key, each in (await self._registry()).value.items() if each.name == name}

    async def _replaced(self, registry: Registry, report: Report) -> list[Listed]:
        return [
            (each, await self._record(key, each))
            for key, each in registry.items()
            if each.prefix == report.prefix and each.state == "replaced"
        ]

    async def _change(self, change: Callable[[Registry], Registry]) -> Registry:
        async def attempt() -> Registry:
            known = await self._registry()
            if (changed := change(known.value)) != known.value:
                await self._save(known, changed)
            return changed

        async with self._changing:
            return await self._documents.update(attempt)

    async def _save(self, document: Revision[Any], value: object) -> None:
        await self._documents.save(document, msgspec.json.encode(value), urgent=True)

    async def _registry(self) -> Revision[Registry]:
        return await self._documents.load(
            REGISTRY, lambda content, _: msgspec.json.decode(content or b"{}", type=dict[str, Sender])
        )

    async def _document(self, sender: Sender) -> Revision[Record | None]:
        return await self._documents.load(
            f"{REGISTRY}/{sender.slot}",
            lambda content, _: _decode_record(content or b"null"),
        )

    async def _record(self, key: str, sender: Sender) -> Record:
        return _record_in(await self._document(sender), key)


def _record_in(document: Revision[Record | None], key: str) -> Record:
    # A slot keeps the record of its former sender until the new one has sent.
    found = document.value
    return found if found is not None and found.key == key else Record(key)


def _latest_of_origin(replaced: list[Listed], report: Report) -> Record | None:
    """Return the last record that this output has in an earlier history of its store."""
    own = (
        record for each, record in replaced if (each.origin, each.output) == (report.origin, report.output)
    )
    return next((each for each in reversed([*own]) if each.tally is not None), None)
