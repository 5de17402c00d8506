"""A board with a cable and Wi-Fi uses the cable while that works, as seen from its router and its cluster."""

from __future__ import annotations

import subprocess
import sys
import time
from functools import partial
from pathlib import Path

import pytest

from shoal_host.local.cluster_layout import Place, cluster_options, issue_identities
from tests.support.processes.board_lan import (
    BEYOND,
    HOME,
    OTHER,
    Board,
    Link,
    make_network,
    responds,
    run_isolated,
    sh,
)
from tests.support.processes.shoald import shoald_command
from tests.support.waiting import equal_to, eventually_sync

pytestmark = [pytest.mark.root, pytest.mark.slow]

STATIC = f"{HOME}.7"


def never_forget_neighbours():
    """From now on, the router learns of another link only if the board tells it."""
    sh(f"ip ntable change name arp_cache dev n{HOME} base_reachable 3600000")
    sh(f"ip ntable change name arp_cache dev n{HOME} delay_probe 3600000")


def outlast_announcements():
    """Wait until those of an earlier change cannot stand in for the next ones."""
    time.sleep(4)  # The script announces for three seconds of real time.


def is_on(link, board, addresses):
    """Return whether the router sends to `link` for all addresses, and the board to its subnet and beyond."""
    mac = sh(f"ip -n {board.name} -brief link show {link.name}").split()[2]
    inward = all(responds(each) and mac in sh(f"ip neighbour show {each}") for each in addresses)
    return inward and all(
        board.link_to(each) == link.name and board.reaches(each) for each in (f"{HOME}.1", BEYOND)
    )


def settled_on_its_cable(folder, lease_s=3_600):
    """Return a board, and the addresses of its Wi-Fi and its cable."""
    make_network(HOME, lease_s)
    never_forget_neighbours()
    board = Board("barn", folder)
    addresses = [board.wifi.start(), board.cable.start()]
    eventually_sync(lambda: is_on(board.cable, board, addresses))
    outlast_announcements()
    return board, addresses


def cable_then_wifi_then_cable(folder, first, static):
    make_network(HOME)
    never_forget_neighbours()
    board = Board("barn", folder)
    links = sorted((board.cable, board.wifi), key=lambda link: link.name != first)
    addresses = []
    for link in links:
        addresses.append(link.start(STATIC if link.name == static else ""))
        eventually_sync(lambda: responds(addresses[-1]))
    for _ in range(2):
        eventually_sync(lambda: is_on(board.cable, board, addresses))
        outlast_announcements()
        board.wifi.lose_half()
        for address in addresses * 10:
            sh(f"ip neighbour flush dev n{HOME}")
            assert responds(address)
        assert board.wifi.mend() == 0
        board.cable.pull()
        eventually_sync(lambda: is_on(board.wifi, board, addresses))
        board.cable.plug()


@pytest.mark.parametrize(
    ("first", "static"), [("wlan0", None), ("eth0", None), ("wlan0", "eth0"), ("eth0", "wlan0")]
)
def test_a_bad_wifi_carries_nothing_beside_a_cable_and_a_good_one_takes_over(tmp_path, first, static):
    run_isolated(cable_then_wifi_then_cable, tmp_path, first, static)


def adapter_is_unplugged(folder):
    board, addresses = settled_on_its_cable(folder)
    sh(f"ip link delete {board.cable.port}")
    eventually_sync(lambda: is_on(board.wifi, board, addresses[:1]))


def test_the_wifi_takes_over_from_a_usb_adapter_that_is_unplugged(tmp_path):
    run_isolated(adapter_is_unplugged, tmp_path)


def adapter_beside_the_cable(folder):
    make_network(HOME)
    never_forget_neighbours()
    board = Board("barn", folder)
    adapter = Link(board.name, "eth1", HOME, folder)
    addresses = [board.wifi.start(), adapter.start(), board.cable.start()]
    for link in (board.cable, adapter):
        eventually_sync(partial(is_on, link, board, addresses))
        assert link.renew_lease() == 0
        assert len(sh(f"ip -n {board.name} route show dev {link.name}").splitlines()) == 2
        link.pull()
    eventually_sync(lambda: is_on(board.wifi, board, addresses))


def test_the_boards_own_ethernet_comes_before_an_adapter_and_both_before_the_wifi(tmp_path):
    run_isolated(adapter_beside_the_cable, tmp_path)


def idle_wifi_renews(folder):
    make_network(HOME)
    board = Board("barn", folder)
    addresses = [board.wifi.start(), board.cable.start()]
    for _ in range(2):
        outlast_announcements()
        eventually_sync(lambda: is_on(board.cable, board, addresses))
        assert board.wifi.renew_lease() == 0


def test_the_wifi_renews_its_lease_while_the_cable_answers_for_its_address(tmp_path):
    run_isolated(idle_wifi_renews, tmp_path)


def switch_loses_its_router(folder, lease_s):
    board, addresses = settled_on_its_cable(folder, lease_s or 3_600)
    sh(f"ip link set {board.cable.port} nomaster")
    if not lease_s:
        board.cable.end_lease()
    eventually_sync(lambda: is_on(board.wifi, board, addresses), timeout_s=60 + lease_s)
    assert board.wifi.addresses() == addresses[:1]
    sh(f"ip link set {board.cable.port} master n{HOME}")
    eventually_sync(lambda: is_on(board.cable, board, [board.cable.addresses()[0], addresses[0]]))


@pytest.mark.timeout(600)
@pytest.mark.parametrize("lease_s", [0, pytest.param(130, marks=pytest.mark.soak)])
def test_the_wifi_takes_over_from_an_expired_lease_until_there_is_a_new_one(tmp_path, lease_s):
    run_isolated(switch_loses_its_router, tmp_path, lease_s)


def cables_stay_pulled(folder):
    make_network(HOME)
    with_wifi, without = Board("barn", folder), Board("shed", folder)
    with_wifi.wifi.start()
    for board in (with_wifi, without):
        board.cable.start()
        board.cable.pull()
        board.cable.end_lease()
    eventually_sync(with_wifi.cable.addresses, equal_to([]))
    time.sleep(3)  # Nothing shows that the other board's script has decided to keep its address.
    assert without.cable.addresses()


def test_a_pulled_cables_expired_address_is_given_up_only_if_the_wifi_has_taken_over(tmp_path):
    run_isolated(cables_stay_pulled, tmp_path)


def start_cluster(folder, boards, discovery="static", *more):
    """Start nodes that are given only their cables' addresses. By default, they have no other discovery."""
    tls = issue_identities(folder / "tls", [board.name for board in boards])
    places = [
        Place(each.name, "", f"{each.cable.addresses()[0]}:4590", folder / each.name, tls[each.name])
        for each in boards
    ]
    for place in places:
        options = [*cluster_options(place, places), *more]
        options[options.index("--peer-listen") + 1] = "0.0.0.0:4590"
        options[options.index("--discovery") + 1] = discovery
        command = shoald_command(place.data_dir, "127.0.0.1:4589", options)
        subprocess.Popen(("ip", "netns", "exec", place.node_id, *command))
    expect_each_to_append(boards)


def expect_each_to_append(boards):
    """An append succeeds only if its node reaches the leader, and the leader a majority."""
    for board in boards:
        append = ("ip", "netns", "exec", board.name, Path(sys.executable).with_name("shoal"), "append")
        command = (*append, "checks", "checked", "{}", "--url", "http://127.0.0.1:4589")
        eventually_sync(partial(subprocess.call, command), equal_to(0))


def cluster_loses_its_switch(folder, wifi_net):
    for net in {HOME, wifi_net}:
        make_network(net)
    boards = [Board(name, folder, wifi_net) for name in "abc"]
    for board in boards:
        board.cable.start()
        board.wifi.start()
    start_cluster(folder, boards)
    for board in boards:
        board.cable.pull()
    expect_each_to_append(boards)
    for board in boards:
        board.cable.plug()
        board.wifi.pull()
    expect_each_to_append(boards)


@pytest.mark.timeout(300)
@pytest.mark.parametrize("wifi_net", [HOME, OTHER])
def test_members_find_each_other_on_the_wifi_and_again_on_their_cables(tmp_path, wifi_net):
    run_isolated(cluster_loses_its_switch, tmp_path, wifi_net)


def clusters_switch_loses_its_router(folder):
    make_network(HOME)
    boards = [Board(name, folder) for name in "abc"]
    for board in boards:
        board.cable.start()
    boards[0].wifi.start()
    (secret := folder / "secret").write_text("known to these three boards")
    secret.chmod(0o600)
    start_cluster(folder, boards, "multicast", "--secret-file", secret)
    sh("ip link add switch up type bridge")
    for board in boards:
        sh(f"ip link set {board.cable.port} master switch")
        board.cable.end_lease()
    expect_each_to_append(boards)


@pytest.mark.timeout(300)
def test_members_with_and_without_wifi_find_each_other_after_their_leases_have_expired(tmp_path):
    run_isolated(clusters_switch_loses_its_router, tmp_path)
