"""Routes of retention policies, which remove old events automatically."""

from __future__ import annotations

from typing import Annotated, Final

import msgspec
from aiohttp import web
from msgspec import Meta

from shoal.base.findings import Finding
from shoal.errors import NotFound
from shoal.http.protocol.context import Call
from shoal.http.protocol.params import NoQuery, Pattern, ReadQuery
from shoal.http.protocol.routing import Body, Response, RouteTable
from shoal.model.machine.retention_policies import DAY_MS, with_archive
from shoal.types import MAX_VERSION, RetentionPlan, RetentionPolicy

_Limit = Annotated[int, Meta(ge=1, le=MAX_VERSION)]
ArchiveName = Annotated[
    str,
    Meta(description="The name of an archive in the node's configuration, never a path.", examples=["usb"]),
]
_RollUp = Annotated[
    int,
    Meta(
        ge=0,
        le=DAY_MS,
        description="Keep roll-ups of the removed events, with this interval: whole seconds that divide a day. 0 ends "
        "them. If it is absent or null, the policy keeps the interval that it has.",
        examples=[3_600_000],
    ),
]


class SentPolicy(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Limits for each stream that `pattern` matches: the age, the number, and the total size of its events.

    At least one limit is needed. The oldest events are removed while a limit is exceeded. A policy that is sent without
    `archive` has none afterwards. `force` sets a policy that overrules a narrower one, or that a wider one overrules.
    """

    pattern: Pattern
    max_age_ms: _Limit | None = None
    max_count: _Limit | None = None
    max_bytes: _Limit | None = None
    archive: ArchiveName | None = None
    roll_up_ms: _RollUp | None = None
    force: bool = False


class SentBuiltIn(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The size limit of a built-in policy, and whether to add the policy if it is missing."""

    max_bytes: _Limit
    create: bool


class PolicyList(msgspec.Struct, frozen=True):
    """All retention policies, sorted by name.

    For each policy that archives events, `archives` maps the policy's name to the archive's name. For each policy
    that keeps roll-ups, `roll_ups` maps its name to its `roll_up_ms`. `built_in` names shoal's own policies.
    """

    policies: list[RetentionPolicy]
    archives: dict[str, str]
    roll_ups: dict[str, int]
    built_in: list[str]


class ExplainedPlan(RetentionPlan, frozen=True, kw_only=True):
    """A retention policy and the effect of enforcing it now. `findings` has the `notes` as values."""

    findings: list[Finding]


class FindingList(msgspec.Struct, frozen=True):
    """What holds up a retention policy, and what its roll-ups leave out."""

    findings: list[Finding]


_ONE: Final = "/retention/{name}"
_PLAN: Final = Response("The policy, and what it would remove now", RetentionPlan)

ROUTES: Final = RouteTable(all_streams=True)


@ROUTES.add(
    "PUT",
    _ONE,
    "admin",
    "Create or replace a retention policy",
    _PLAN,
    Body(SentPolicy),
    by_leader=True,  # only the leader knows if its clock is reliable enough to apply age limits
)
async def put(call: Call, query: NoQuery) -> web.StreamResponse:
    """Create or replace a retention policy.

    The response says what the policy will remove, and lists other policies that would have kept some of those events.
    """
    sent = await call.decoded(SentPolicy)
    fields = msgspec.structs.asdict(sent) | {"archive": False if sent.archive is None else sent.archive}
    return call.respond(await call.store.retention.set(name=call.ids["name"], **fields))


@ROUTES.add(
    "POST",
    f"{_ONE}/preview",
    "admin",
    "See what a retention policy would remove, without setting it",
    _PLAN,
    Body(SentPolicy),
    by_leader=True,
    interruptible=True,
)
async def preview(call: Call, query: NoQuery) -> web.StreamResponse:
    """Respond like PUT, but change nothing. The amounts include expired events even if `age_counts` is false."""
    sent = await call.decoded(SentPolicy)
    policy = RetentionPolicy(call.ids["name"], sent.pattern, sent.max_age_ms, sent.max_count, sent.max_bytes)
    policy = with_archive(policy, sent.archive)
    return call.respond(await call.store.retention.preview(policy, sent.roll_up_ms, force=sent.force))


@ROUTES.add(
    "POST",
    f"{_ONE}/built-in",
    "admin",
    "Provide one of shoal's own policies",
    Response("The policy has been provided, now or earlier"),
    Body(SentBuiltIn),
)
async def provide(call: Call, query: NoQuery) -> web.StreamResponse:
    """Let a board's agent add a built-in policy, whose name is its pattern. Only the first call for a name counts.

    An existing policy of that name becomes built in if `max_bytes` is its only setting, and otherwise stays as it is.
    """
    sent = await call.decoded(SentBuiltIn)
    await call.store.retention.provide(call.ids["name"], sent.max_bytes, create=sent.create)
    return web.Response(status=204)


@ROUTES.add(
    "GET",
    _ONE,
    "admin",
    "Get a retention policy",
    Response("The policy, and what it would remove now", ExplainedPlan),
    problems=(NotFound,),
    by_leader=True,
)
async def show(call: Call, query: ReadQuery) -> web.StreamResponse:
    """Respond with a policy, including what the policy would remove now."""
    plan, found = await call.store.retention.explain(call.ids["name"])
    return call.respond_with_data(ExplainedPlan(**msgspec.structs.asdict(plan), findings=found))


@ROUTES.add(
    "GET",
    f"{_ONE}/findings",
    "admin",
    "See what holds up a retention policy",
    Response("The findings", FindingList),
    problems=(NotFound,),
    by_leader=True,
)
async def findings(call: Call, query: NoQuery) -> web.StreamResponse:
    """Respond with only the `findings` of a policy, which is quicker. Those of roll-ups may be an hour old."""
    return call.respond_with_data(FindingList(await call.store.retention.examine(call.ids["name"])))


@ROUTES.add("GET", "/retention", "admin", "List retention policies", Response("The policies", PolicyList))
async def listing(call: Call, query: ReadQuery) -> web.StreamResponse:
    """Respond with all policies."""
    policies = call.store.retention.applied()
    # Older clients refuse a policy that has an `archive` or `roll_up_ms` field, so these go in separate maps.
    archives = {each.name: each.archive for each in policies if each.archive is not None}
    roll_ups = {each.name: each.roll_up_ms for each in policies if each.roll_up_ms is not None}
    built_in = [each.name for each in policies if each.built_in]
    return call.respond_with_data(
        PolicyList([with_archive(each, None) for each in policies], archives, roll_ups, built_in)
    )


@ROUTES.add(
    "DELETE",
    _ONE,
    "admin",
    "Delete a retention policy",
    Response("The policy is deleted"),
    problems=(NotFound,),
)
async def remove(call: Call, query: NoQuery) -> web.StreamResponse:
    """Delete a policy."""
    await call.store.retention.remove(call.ids["name"])
    return web.Response(status=204)
