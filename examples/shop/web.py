"""The shop as a FastAPI application, for any number of workers: `uvicorn shop.web:app --workers 2`.

Its events are on the nodes in SHOAL_URL, and its tables and mails in the directory SHOP_DATA.
"""

import asyncio
import os
import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Annotated
from uuid import UUID

from fastapi import Body, Depends, FastAPI, Header, Request
from fastapi.responses import JSONResponse

import shoal
from shoal.errors import EventIdReused, Unavailable

from . import orders, projection
from .projection import Tables
from .service import running


@asynccontextmanager
async def lifespan(_app: FastAPI) -> AsyncIterator[dict[str, object]]:
    """Connect, and let this worker share the projection and the mails with the others."""
    directory = Path(os.environ.get("SHOP_DATA", "shop-data/web"))
    try:
        async with shoal.connect() as store, running(store, directory) as tables:
            yield {"store": store, "tables": tables}
    except ExceptionGroup:
        # The projection or the mails have stopped. The server would only log that, and keep a useless worker.
        signal.raise_signal(signal.SIGTERM)
        raise


async def get_store(request: Request) -> shoal.Store:
    """Return this worker's connection."""
    store: shoal.Store = request.state.store
    return store


async def current_tables(request: Request) -> Tables:
    """Return the tables once they include every command that any worker has acknowledged."""
    tables: Tables = request.state.tables
    await request.state.store.project(tables)
    return tables


Store = Annotated[shoal.Store, Depends(get_store)]
Current = Annotated[Tables, Depends(current_tables)]
CommandId = Annotated[UUID, Header(alias="Idempotency-Key")]
Text = Annotated[str, Body(pattern=r"^[\w .@+-]{1,100}$")]
Number = Annotated[int, Body(embed=True)]

app = FastAPI(title="A shop on shoal", lifespan=lifespan)


@app.exception_handler(orders.Refused)
@app.exception_handler(EventIdReused)
@app.exception_handler(Unavailable)
async def refuse(_request: Request, error: Exception) -> JSONResponse:
    """Say why. After a 503, the same request may be sent again."""
    return JSONResponse({"detail": str(error)}, 503 if isinstance(error, Unavailable) else 409)


@app.put("/orders/{order}", status_code=204)
async def place(
    order: UUID, customer: Text, article: Text, quantity: Number, store: Store, key: CommandId
) -> None:
    """Place an order under an id that the client chooses."""
    await orders.place(store, f"order-{order}", customer, article, quantity, command_id=key)


@app.post("/orders/{order}/payment", status_code=204)
async def pay(order: UUID, cents: Number, store: Store, key: CommandId) -> None:
    """Pay the whole price."""
    await orders.pay(store, f"order-{order}", cents, command_id=key)


@app.post("/orders/{order}/cancellation", status_code=204)
async def cancel(order: UUID, store: Store, key: CommandId) -> None:
    """Withdraw an order that is not paid."""
    await orders.cancel(store, f"order-{order}", command_id=key)


@app.post("/orders/{order}/shipment", status_code=204)
async def ship(order: UUID, store: Store, key: CommandId) -> None:
    """Record that the parcel has left."""
    await orders.ship(store, f"order-{order}", command_id=key)


@app.get("/orders")
async def list_orders(status: str, tables: Current) -> list[str]:
    """List the first hundred orders that are placed, paid, shipped or cancelled."""
    found = await asyncio.to_thread(projection.orders_with, tables, status)
    return [stream_id.removeprefix("order-") for stream_id in found]


@app.get("/sales")
async def sales(tables: Current) -> dict[str, dict[str, int]]:
    """Show what was paid for, by article."""
    rows = await asyncio.to_thread(projection.sales, tables)
    return {article: {"quantity": quantity, "cents": cents} for article, quantity, cents in rows}
