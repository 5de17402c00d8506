"""Carries forwarded commands to the leader, and the leader's refusals back, through tunnels over NATS."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Any, Final, cast

import msgspec

from shoal.jetstream.peers import Peers
from shoal.jetstream.tunnel import Tunnel
from shoal.store.pipeline.forwarding import WAITING_BYTES, Forward, Refused
from shoal.store.pipeline.sequencer import Sequencer

_LENGTH_BYTES: Final = 4
_encode: Final = msgspec.msgpack.Encoder().encode
_decode: Final = msgspec.msgpack.Decoder(tuple[str, Forward | Refused]).decode

_log: Final = logging.getLogger("shoal.jetstream")


class CommandSender:
    """Forwards commands through NATS tunnels. Implements shoal.consensus.ports.Peers.

    The callback `broke` is called when a tunnel closes, because messages may then have been lost.
    """

    def __init__(self, node_id: str, peers: Peers, broke: Callable[[], None]) -> None:
        self._node_id = node_id
        self._peers = peers
        self._broke = broke
        self._tunnels: dict[str, Tunnel] = {}

    def send(self, node_id: str, value: Any, *, bulk: bool = False) -> bool:  # noqa: ARG002 - required by the interface
        """Send without waiting. Returns False if the value was dropped."""
        address = self._peers.address_of(node_id)
        if address is None:
            return False
        if address not in self._tunnels:
            protocol = _OnLost(lambda: self._lost(address))
            self._tunnels[address] = self._peers.open(address, "open commands", protocol)
        tunnel = self._tunnels[address]
        if tunnel.is_closing() or tunnel.get_write_buffer_size() > WAITING_BYTES:
            return False
        frame = _encode((self._node_id, value))
        tunnel.write(len(frame).to_bytes(_LENGTH_BYTES) + frame)
        return True

    def _lost(self, address: str) -> None:
        del self._tunnels[address]
        self._broke()


class _OnLost(asyncio.Protocol):
    def __init__(self, lost: Callable[[], None]) -> None:
        self._lost = lost

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002 - inherited signature
        self._lost()


class CommandReceiver(asyncio.Protocol):
    """Passes the messages of another node's `CommandSender` to the sequencer."""

    def __init__(self, sequencer: Sequencer) -> None:
        self._sequencer = sequencer
        self._buffer = bytearray()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Keep the tunnel."""
        self._tunnel = cast("Tunnel", transport)

    def data_received(self, data: bytes) -> None:
        """Handle each complete message. Close the connection if a message is invalid."""
        buffer = self._buffer
        buffer += data
        while len(buffer) >= (end := _LENGTH_BYTES + int.from_bytes(buffer[:_LENGTH_BYTES])):
            try:
                sender, message = _decode(buffer[_LENGTH_BYTES:end])
                if isinstance(message, Forward):
                    self._sequencer.followers.take(sender, message)
                else:
                    self._sequencer.receive_refusal(message)
            except (ValueError, msgspec.MsgspecError, RecursionError) as error:
                _log.warning("another node has forwarded an invalid message: %s", error)
                self._tunnel.abort()
                return
            del buffer[:end]
