"""The procedures of docs/operate/security.md."""

from __future__ import annotations

import json
import shutil
from contextlib import contextmanager

import pytest

from shoal_host.local.cluster_layout import free_port
from tests.support.aged.boards import NotYet, expect
from tests.support.aged.checks import check, check_outsiders, lead, settle
from tests.support.waiting import anything, eventually_sync

INTERFACE_ADDRESS = "127.0.0.1"
"""A node that enrols itself gets a certificate for the addresses of its network interfaces."""


@contextmanager
def serving_the_authority(cluster):
    """Run `shoal ca serve`, and yield its address."""
    address = f"127.0.0.1:{free_port()}"
    with cluster.launch(f"ca serve --listen {address}") as process:
        try:
            assert "enrolling nodes" in process.stdout.readline()
            yield address
        finally:
            process.kill()


def until_the_keys_are_in_use(cluster, boards, change):
    """Call `change`, which writes to the boards' directories of keys, and wait until each node has read them."""
    before = [board.log.count("shoal.keys") for board in boards]
    change()
    for board, count in zip(boards, before, strict=True):
        eventually_sync(
            lambda board=board, count=count: expect(board.log.count("shoal.keys") > count, board.log),
            anything,
            ignoring=NotYet,
        )


def test_a_token_is_revoked_while_a_member_is_off(cluster):
    cluster.add(cluster.new_board("board-5"), "witness")
    settle(cluster)
    token = cluster.create_token(cluster["board-5"], "append")
    check(cluster)
    cluster["board-3"].stop()
    message = cluster.refused(f"tokens revoke {token['id']} --wait 3 --data-dir {cluster['board-2'].data}")
    assert "board-3" in message
    assert "board-1" not in message
    cluster.note_revoked(token)
    cluster.write_much()
    cluster.start(cluster["board-3"])
    check(cluster)

    def listed():
        texts = [cluster.shoal(f"tokens list --json --data-dir {board.data}") for board in cluster.running]
        return [sorted(each["id"] for each in json.loads(text)["tokens"]) for text in texts]

    # A node refuses a revoked token before it has rewritten the file that this command reads.
    eventually_sync(listed, lambda ids: all(each == ids[0] for each in ids))


def test_a_wiped_node_that_kept_its_token_file_brings_no_revoked_token_back(cluster):
    founder = cluster.removed.pop()
    founder.release = None  # It missed the upgrade, and could not follow the present leader.
    token = cluster.first_read_token
    cluster.shoal(f"tokens revoke {token['id']} --data-dir {cluster['board-4'].data}")
    cluster.note_revoked(token)
    founder.name = "board-5"
    cluster.shoal(f"ca rename board-5 --to {founder.tls} --data-dir {founder.data} --host {founder.host}")
    (founder.card / "log").unlink()
    cluster.add(founder)
    check(cluster)
    cluster.create_token(founder, "consume")
    check(cluster)


def test_a_node_joins_with_a_join_token(cluster):
    board = cluster.blank_board("board-5", INTERFACE_ADDRESS)
    with serving_the_authority(cluster) as address:
        (board.card / "join-token").write_text(cluster.shoal("ca join-tokens create board-5"))
        options = f"--bootstrap-expect 0 --join-token-file {board.card}/join-token --seed {address}"
        cluster.start(board, options=f"{options} --node-id board-5")
    cluster.shoal("cluster add board-5")
    cluster.roles["board-5"] = "voter"
    check(cluster)
    check_outsiders(cluster)


def test_a_member_enrols_a_node_under_the_name_of_the_removed_founder(cluster):
    signer = cluster["board-3"]
    signer.stop()
    cluster.shoal(f"ca issue board-3 --enrols --to {signer.tls}")
    cluster.start(signer)
    settle(cluster)
    board = cluster.blank_board("board-1", INTERFACE_ADDRESS)
    (board.card / "join-token").write_text(
        cluster.shoal(f"ca join-tokens create board-1 --ca-dir {signer.tls}")
    )
    cluster.start(board, options=f"--join-token-file {board.card}/join-token --node-id board-1")
    cluster.shoal("cluster add board-1")
    cluster.roles["board-1"] = "voter"
    check(cluster)
    check_outsiders(cluster)


@pytest.mark.soak(reason="about 35 s of CPU time on a slow machine")
def test_the_keys_of_running_members_are_replaced_while_another_is_off(cluster):
    cluster["board-3"].stop()
    leader, follower = cluster["board-4"], cluster["board-2"]

    def renew():
        cluster.keep_old_keys("board-2")
        with serving_the_authority(cluster) as address:
            token = cluster.shoal("ca join-tokens create board-2")
            cluster.shoal(
                f"ca enrol --renew --from {address} --token-file - --to {follower.tls}", typed=token
            )
        cluster.renew_key("board-4")

    until_the_keys_are_in_use(cluster, [leader, follower], renew)
    cluster.write_much()
    check(cluster)
    cluster.start(cluster["board-3"])
    check(cluster)
    cluster.add(cluster.new_board("board-5"))
    check(cluster)
    check_outsiders(cluster)


def test_the_authority_is_replaced(cluster):
    boards = cluster.running

    def copy_the_authority():
        for board in boards:
            shutil.copy(cluster.ca_file, board.tls)

    def issue():
        for board in boards:
            cluster.shoal(f"ca issue {board.name} --to {board.tls}")

    for step, change in (("begin", copy_the_authority), ("switch", issue), ("finish", copy_the_authority)):
        cluster.shoal(f"ca rotate {step}")
        cluster.refused(f"ca rotate {step}")
        until_the_keys_are_in_use(cluster, boards, change)
        check(cluster)
    cluster.add(cluster.new_board("board-5"))
    lead(cluster, "board-5")
    cluster["board-1"].trusts = cluster["board-1"].tls / "ca.pem"
    check_outsiders(cluster)
