"""Chooses the advice that the owner of this node can follow."""

from __future__ import annotations

import os


def fitting(plain: str, *, card: str | None = None, service: str | None = None) -> str:
    """Return the text for a shoal card or a systemd service if this process is one, and otherwise `plain`."""
    if os.environ.get("SHOAL_AGENT_SOCKET"):
        return card or plain
    return service if service and is_service() else plain


def is_service() -> bool:
    """Return whether systemd runs this process."""
    # Terminals inherit INVOCATION_ID, so it proves nothing. Podman passes the socket into its containers,
    # and a card has one of its own.
    return bool(os.environ.get("NOTIFY_SOCKET")) and not {"container", "SHOAL_AGENT_SOCKET"} & {*os.environ}


def is_pod() -> bool:
    """Return whether Kubernetes runs this process."""
    return "KUBERNETES_SERVICE_HOST" in os.environ


def how_to_salvage(data_dir: object = "DIR") -> str:
    """Return a clause for damaged data. Released commands recognise damage by the words "`shoal salvage"."""
    salvage = f"run `shoal salvage --data-dir {data_dir} --to NEW`"
    return fitting(
        f"stop the node, {salvage}, and start the node on NEW",
        card="run `shoal device salvage` on your computer, which makes the board run `shoal salvage`",
        service=f"run `sudo systemctl stop shoald`, {salvage} as root, put NEW in place of {data_dir}, and start it",
    )
