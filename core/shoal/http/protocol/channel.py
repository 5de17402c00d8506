"""The node's end of a channel, a WebSocket on which shoal's own client sends calls without the cost of requests.

One task reads the frames, checks the token for each, and starts its calls at once. Another one responds. The routes for
appends and for reads each have the messages of their channel.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from contextlib import suppress
from typing import Final

import msgspec
from aiohttp import WSMsgType, hdrs, web

from shoal.base import futures
from shoal.errors import InvalidRequest, ShoalError
from shoal.http.protocol.auth import Access
from shoal.http.protocol.budget import FREE_BYTES
from shoal.http.protocol.context import Call
from shoal.http.protocol.interruption import Interruptible
from shoal.model.append_frames import ALL_ANSWERED, FRAME_BYTES
from shoal.security.tokens import Role

IDLE_S: Final = 30.0
"""A channel is closed if no frame arrives within one such period."""
_CLOSING_S: Final = 1.0
"""How long the node waits for the client to confirm the end of the channel."""


class Channel(ABC):
    """Serves the request `call` as a channel. Raises InvalidRequest, with `advice`, if that asks for no WebSocket."""

    def __init__(self, call: Call, role: Role, advice: str) -> None:
        self._socket = web.WebSocketResponse(
            timeout=_CLOSING_S, compress=False, max_msg_size=FRAME_BYTES + 1, writer_limit=FREE_BYTES
        )
        if call.head_only or not self._socket.can_prepare(call.request):
            raise InvalidRequest(f"this path serves only WebSockets: {advice}")
        self._call = call
        self._context = call.context
        self._role = role
        self._store = call.store
        self._history = call.store.history
        self._news: asyncio.Future[None] = asyncio.Future()
        """Completes when there is something to respond, or when no more frames are read."""
        self._used = True
        """Whether the channel was opened, or a frame has arrived, in the current period of `IDLE_S`."""

    @property
    @abstractmethod
    def _owes_response(self) -> bool:
        """Whether a frame that was accepted still lacks a response."""

    @abstractmethod
    def _accept(self, frame: bytes, access: Access) -> bool:
        """Start a frame's calls. Return False, or raise the decoder's error, to ignore it and end the channel."""

    @abstractmethod
    async def _respond(self) -> None:
        """Send the next response, or wait for news. This is called again for as long as a response is owed."""

    @abstractmethod
    async def _release_all(self) -> None:
        """Give up the calls that are left when the channel ends."""

    async def serve(self) -> web.WebSocketResponse:
        """Serve until the client leaves, is idle, breaks a rule or loses its token, or until the node shuts down."""
        # This adds shoal's usual response headers, which must be there before the handshake is sent.
        self._call.complete(self._socket)
        await self._socket.prepare(self._call.request)
        reading = asyncio.create_task(self._read())
        reading.add_done_callback(lambda _task: self._announce())
        watching = asyncio.create_task(self._until_idle())
        watching.add_done_callback(lambda _task: reading.cancel())
        try:
            while self._owes_response or not reading.done():
                await (self._respond() if self._owes_response else self._next_news())
        finally:
            try:
                await futures.cancel_and_wait(reading, watching)
            finally:
                await self._release_all()
        if not reading.cancelled():
            reading.result()
        # This code promises that frames without a response were ignored, so the client may safely repeat them.
        await self._socket.close(code=ALL_ANSWERED)
        return self._socket

    def _announce(self) -> None:
        futures.resolve(self._news, None)

    def _next_news(self) -> asyncio.Future[None]:
        self._news = self._news.get_loop().create_future()
        return self._news

    def _is_current(self) -> bool:
        """Look the store up again, and return whether it is still there with the same history."""
        try:
            self._store = self._call.store
        except ShoalError:
            return False
        return self._store.history == self._history

    async def _until_idle(self) -> None:
        while self._used:
            self._used = False
            await asyncio.sleep(IDLE_S)

    async def _read(self) -> None:
        """Start the calls of each frame.

        A frame that cannot be accepted ends the channel. The client then repeats its calls as ordinary requests, whose
        responses say what is wrong.
        """
        authenticator = self._context.authenticator
        authorization = self._call.request.headers.get(hdrs.AUTHORIZATION)
        with suppress(ShoalError, msgspec.MsgspecError, UnicodeDecodeError), Interruptible(is_long=True):
            while (message := await self._socket.receive()).type is WSMsgType.BINARY:
                if authenticator.stale:
                    await authenticator.refresh()
                access = authenticator.authorize_cached(self._role, authorization)
                if not (self._is_current() and self._accept(message.data, access)):
                    return
                self._used = True
