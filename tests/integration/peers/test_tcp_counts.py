"""Tests the kernel's counters on a link whose own queue drops packets, as that of a board with weak Wi-Fi does."""

from __future__ import annotations

import os
import shutil
import socket
import subprocess
import sys
import threading

import pytest

from shoal.base.portable.sockets import tcp_counts
from tests.support import ROOT
from tests.support.waiting import eventually_sync

SIZE = 200_000


@pytest.mark.root
def test_nothing_is_outstanding_once_a_transfer_with_losses_has_arrived():
    """Otherwise the acknowledged pings of a paused peer would count as a transfer."""
    if os.geteuid() != 0:  # First, because `tc` is not on the path of other users.
        pytest.skip("a network namespace needs root")
    if not all(map(shutil.which, ("ip", "tc", "unshare"))):
        pytest.skip("install iproute2 and util-linux")
    if subprocess.run(("unshare", "--net", "true"), check=False).returncode:
        pytest.skip("this machine allows no network namespaces")
    subprocess.run(("unshare", "--net", sys.executable, "-m", __name__), cwd=ROOT, check=True)


def transfer():
    subprocess.run(["ip", "link", "set", "lo", "up", "mtu", "1500"], check=True)
    subprocess.run(
        ["tc", "qdisc", "add", "dev", "lo", "root", "tbf", "rate", "1mbit", "burst", "3000", "limit", "6000"],
        check=True,
    )
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname()) as sender,
        listener.accept()[0] as receiver,
    ):
        threading.Thread(target=sender.sendall, args=[bytes(SIZE)]).start()
        eventually_sync(lambda: tcp_counts(sender), lambda counts: counts.unsent + counts.unacknowledged > 0)
        assert len(receiver.recv(SIZE, socket.MSG_WAITALL)) == SIZE
        eventually_sync(
            lambda: tcp_counts(sender), lambda counts: counts.unsent == counts.unacknowledged == 0
        )
        assert tcp_counts(sender).taken >= SIZE
        assert tcp_counts(receiver).received >= SIZE


if __name__ == "__main__":
    transfer()
