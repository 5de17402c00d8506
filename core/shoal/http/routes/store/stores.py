"""Routes that list, show, create and drop stores."""

from __future__ import annotations

from contextlib import suppress
from typing import Any, Final

from aiohttp import web

from shoal.errors import InvalidRequest, NotFound
from shoal.http.formats import responses
from shoal.http.protocol.context import Call
from shoal.http.protocol.params import NoQuery
from shoal.http.protocol.routing import STORE_PATH, Response, Route
from shoal.store.local import LocalStore


async def listing(call: Call, query: NoQuery) -> web.StreamResponse:
    """The stores of this node."""
    stores = call.context.node.stores
    return call.respond(responses.StoreList([_shown(stores[name]) for name in sorted(stores)]))


async def show(call: Call, query: NoQuery) -> web.StreamResponse:
    """One store."""
    return call.respond(_shown(call.store))


async def create(call: Call, query: NoQuery) -> web.StreamResponse:
    """Create a store. Also succeeds if it exists."""
    context, name = call.context, call.store_name
    if await call.body():
        raise InvalidRequest("a request to create a store must be sent without a body", pointer="")
    new = name not in context.node.stores
    await context.node.create_store(name)
    return call.respond(_shown(call.store), status=201 if new else 200)


async def drop(call: Call, query: NoQuery) -> web.StreamResponse:
    """Drop a store with all its events. Also succeeds if it does not exist."""
    with suppress(NotFound):
        await call.context.node.drop_store(call.store_name)
    return web.Response(status=204)


def _shown(store: LocalStore) -> responses.StoreName:
    return responses.StoreName(store.name, store.head)


ROUTES: Final[tuple[Route[Any], ...]] = (
    Route(
        "GET",
        "/v1/stores",
        listing,
        NoQuery,
        "admin",
        "List the stores",
        {200: Response("The stores", responses.StoreList)},
        of_store=False,
        all_streams=True,
    ),
    Route(
        "GET",
        STORE_PATH,
        show,
        NoQuery,
        "admin",
        "Get a store",
        {200: Response("The store", responses.StoreName)},
        problems=(NotFound,),
        of_store=False,
        all_streams=True,
    ),
    Route(
        "PUT",
        STORE_PATH,
        create,
        NoQuery,
        "admin",
        "Create a store",
        {
            201: Response("The store was created", responses.StoreName),
            200: Response("The store already existed", responses.StoreName),
        },
        of_store=False,
        all_streams=True,
    ),
    Route(
        "DELETE",
        STORE_PATH,
        drop,
        NoQuery,
        "admin",
        "Drop a store with all its events",
        {204: Response("The store is dropped, or did not exist")},
        of_store=False,
        all_streams=True,
    ),
)
