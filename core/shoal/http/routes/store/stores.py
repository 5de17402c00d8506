"""Routes that list, show, create and drop stores."""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from aiohttp import web

from shoal.errors import NotFound
from shoal.http.formats import responses
from shoal.http.protocol.context import Call
from shoal.http.protocol.params import NoQuery
from shoal.http.protocol.routing import STORE_PATH, Response, RouteTable
from shoal.store.local import LocalStore

ROUTES: Final = RouteTable(of_store=False, all_streams=True)


@ROUTES.add("GET", "/v1/stores", "admin", "List the stores", Response("The stores", responses.StoreList))
async def listing(call: Call, query: NoQuery) -> web.StreamResponse:
    """The stores of this node."""
    stores = call.context.node.stores
    return call.respond(responses.StoreList([_shown(stores[name]) for name in sorted(stores)]))


@ROUTES.add(
    "GET",
    STORE_PATH,
    "admin",
    "Get a store",
    Response("The store", responses.StoreName),
    problems=(NotFound,),
)
async def show(call: Call, query: NoQuery) -> web.StreamResponse:
    """One store."""
    return call.respond(_shown(call.store))


@ROUTES.add(
    "PUT",
    STORE_PATH,
    "admin",
    "Create a store",
    {
        201: Response("The store was created", responses.StoreName),
        200: Response("The store already existed", responses.StoreName),
    },
)
async def create(call: Call, query: NoQuery) -> web.StreamResponse:
    """Create a store. Also succeeds if it exists."""
    context = call.context
    name = call.store_name
    await call.refuse_body("a request to create a store")
    new = name not in context.node.stores
    await context.node.create_store(name)
    return call.respond(_shown(call.store), status=201 if new else 200)


@ROUTES.add(
    "DELETE",
    STORE_PATH,
    "admin",
    "Drop a store with all its events",
    Response("The store is dropped, or did not exist"),
)
async def drop(call: Call, query: NoQuery) -> web.StreamResponse:
    """Drop a store with all its events. Also succeeds if it does not exist."""
    with suppress(NotFound):
        await call.context.node.drop_store(call.store_name)
    return web.Response(status=204)


def _shown(store: LocalStore) -> responses.StoreName:
    return responses.StoreName(store.name, store.head)
