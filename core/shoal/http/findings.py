"""Collects every problem of a node, for its health report, its metrics and its alarms."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from itertools import chain

import msgspec
from msgspec.structs import replace

from shoal.base.findings import Finding
from shoal.errors import NotFound
from shoal.http.board_health import Health, read_health
from shoal.http.protocol.auth import Access
from shoal.http.protocol.context import Context
from shoal.observe.board_findings import of_board
from shoal.observe.cluster_findings import KINDS, of_own_view
from shoal.observe.cluster_view import Cluster
from shoal.observe.locality import in_cluster
from shoal.security.certificate_summary import of_advertised
from shoal.store.local import LocalStore

_Source = Callable[[], Awaitable[Sequence[Finding]]]

_log = logging.getLogger("shoal.http")


async def collect(context: Context, access: Access, board: Health | None = None) -> list[Finding]:
    """Return the findings that a token may see, not yet merged by cause. `board` has readings that were just taken."""
    node = context.node
    # A token with `patterns` is limited to some streams, and must not learn the names of others. Only the leader checks
    # the stores, because it runs their retention and their subscriptions.
    sources: list[tuple[str, _Source]] = [
        ("storage", partial(node.findings, names=not access.patterns)),
        ("board", partial(_of_board, context, board)),
        ("tokens", partial(_of_tokens, context)),
        ("cluster", partial(_of_cluster, context)),
        ("certificate", partial(_of_certificate, context)),
        *(("stores", partial(_of_store, store, access)) for store in node.stores.values() if node.leads),
        *((f"feature {type(each).__name__}", partial(each.findings, access)) for each in context.reporters),
    ]
    found = await asyncio.gather(*(_checked(*each) for each in sources))
    # A finding that concerns only this node gets the node's id, so that an alarm can tell the members' problems apart.
    # `in_cluster` adds advice if a finding is about a URL that means something else on each member, such as that of a
    # broker at localhost.
    node_id = node.node_id
    return [
        each if _is_shared(each) else replace(each, data=each.data | {"node": node_id})
        for each in (chain(*found) if context.config.mode == "single" else map(in_cluster, chain(*found)))
    ]


def _is_shared(finding: Finding) -> bool:
    """Return whether a finding is the same problem whichever member reports it."""
    # `KINDS` are those that follow from the view of the cluster, such as `no-quorum`. A full disk is one node's own.
    is_of_cluster = finding.kind in KINDS and finding.kind != "disk-full"
    # A fork between members has no subject. A fork between this node and its backups has the subject "backups".
    is_of_cluster |= finding.kind == "history-forked" and not finding.subject
    # With a subject, `backup-stopped` names the member whose backups are missed, by itself or by all others.
    is_of_cluster |= finding.kind == "backup-stopped" and bool(finding.subject)
    # All members use the same NATS servers, and have the same stores.
    return is_of_cluster or finding.kind.startswith("nats") or "store" in finding.data


async def _checked(part: str, ask: _Source) -> Sequence[Finding]:
    """Report a part that fails, so that it cannot hide the problems of the others."""
    try:
        return await ask()
    except NotFound:  # a store was dropped meanwhile
        return ()
    except Exception as error:  # noqa: BLE001 - it becomes a finding
        _log.exception("the node cannot check its %s", part)
        what = f"the node cannot check its {part} ({type(error).__name__})"  # the message may name a stream
        return [Finding("check-failed", "warning", what, "See the reason in the node's log", part)]


async def _of_board(context: Context, board: Health | None) -> list[Finding]:
    board = board or await asyncio.to_thread(read_health, context.config.data_dir, time.time())
    return [*of_board(msgspec.to_builtins(board) | {"clock": context.node.info().get("clock", {})})]


async def _of_tokens(context: Context) -> list[Finding]:
    if error := await context.authenticator.file_error():
        # Only an alarm can pass this on, because the health report needs a token.
        return [Finding("tokens", "critical", "every request is refused", error.detail)]
    if (sharing := context.tokens.sharing) and (error := sharing.file_error):
        return [
            Finding("tokens-stuck", "warning", "the node cannot apply a change of the tokens", error.detail)
        ]
    return context.plain.findings()


async def _of_cluster(context: Context) -> list[Finding]:
    return [*of_own_view(msgspec.convert(context.cluster.view(), Cluster)), *context.log_findings()]


async def _of_certificate(context: Context) -> list[Finding]:
    served = context.diagnostics.certificates.get("https")
    # The node's own certificate gets an address when the first client uses that.
    if served is None or context.config.mode == "single" or context.config.http.tls == "auto":
        return []
    view = context.cluster.view()
    url = next((each["url"] for each in view["members"] if each["id"] == view["node_id"]), "")
    return await asyncio.to_thread(of_advertised, url, served()) if url.startswith("https:") else []


async def _of_store(store: LocalStore, access: Access) -> list[Finding]:
    of_retention = [] if access.patterns else store.retention.findings()
    return of_retention + await store.subscriptions.progress.findings(access.allows_subscription)
