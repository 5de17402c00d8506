"""Collects every problem of a node, for its health report, its metrics and its alarms."""

from __future__ import annotations

from shoal.base.findings import Finding
from shoal.http.protocol.auth import Access
from shoal.http.protocol.context import Context


async def collect(context: Context, access: Access) -> list[Finding]:
    """Return the findings that a token may see."""
    found = await context.node.findings(names=not access.patterns)
    return found + [finding for each in context.reporters for finding in await each.findings(access)]
