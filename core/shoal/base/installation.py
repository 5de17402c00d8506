"""Knows how this node is installed, and chooses the advice that its owner can follow."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final, Literal

Installation = Literal["plain", "embedded", "service", "card"]
SERVICE_CA_FILE: Final = Path("/etc/shoal/https-ca.pem")
"""Where all users find the authority that has signed the certificates of a service and its cluster."""


def this_installation() -> Installation:
    """Return how this process is installed, if it is `shoald`."""
    return "card" if os.environ.get("SHOAL_AGENT_SOCKET") else "service" if is_service() else "plain"


def fitting(plain: str, *, card: str | None = None, service: str | None = None) -> str:
    """Return the text for a shoal card or a systemd service if this process is one, and otherwise `plain`."""
    return {"card": card, "service": service}.get(this_installation()) or plain


def is_service() -> bool:
    """Return whether systemd runs this process."""
    # Terminals inherit INVOCATION_ID, so it proves nothing. Podman passes the socket into its containers,
    # and a card has one of its own.
    return bool(os.environ.get("NOTIFY_SOCKET")) and not {"container", "SHOAL_AGENT_SOCKET"} & {*os.environ}


def is_pod() -> bool:
    """Return whether Kubernetes runs this process."""
    return "KUBERNETES_SERVICE_HOST" in os.environ
