"""How a client picks a node: preferring the leader, avoiding failed nodes, and tracking the members."""

from shoal.client.node_selection import Endpoint, NodePool


def three() -> tuple[NodePool, Endpoint, Endpoint, Endpoint]:
    """Returns a pool and its endpoints a, b and c, which belong to the nodes A, B and C. B is the leader."""
    nodes = NodePool(["a", "b", "c"])
    a, b, c = (nodes.pick(0) for _ in range(3))
    nodes.responded(a, "A", "follower")
    nodes.responded(b, "B", "leader")
    nodes.responded(c, "C", "follower")
    return nodes, a, b, c


def test_the_leader_is_picked_on_request_and_otherwise_nodes_take_turns() -> None:
    nodes, a, b, c = three()
    assert [nodes.pick(0, leader_first=True) for _ in range(3)] == [b, b, b]
    assert {nodes.pick(0) for _ in range(3)} == {a, b, c}


def test_a_follower_that_passes_on_the_leaders_response_is_not_taken_for_the_leader() -> None:
    nodes, a, _, c = three()
    nodes.responded(a, "C", "leader")
    assert nodes.pick(0, leader_first=True) is c


def test_a_leader_that_failed_or_was_already_tried_is_not_preferred() -> None:
    nodes, _, b, _ = three()
    assert nodes.pick(0, {b}, leader_first=True) is not b
    assert nodes.pick(0, (), {b}, leader_first=True) is not b
    nodes.failed(b, 0)
    assert b not in {nodes.pick(0, leader_first=True) for _ in range(3)}
    nodes.responded(b)
    assert {nodes.pick(0, leader_first=True) for _ in range(3)} > {b}  # b may no longer be the leader


def test_a_leader_that_responds_as_a_follower_is_no_longer_preferred() -> None:
    nodes, a, b, c = three()
    nodes.responded(b, "B", "follower")
    assert {nodes.pick(0, leader_first=True) for _ in range(3)} == {a, b, c}


def test_the_leader_hint_of_a_no_leader_error_is_followed() -> None:
    nodes, a, _, c = three()
    nodes.without_leader(a, 0, "C")
    assert nodes.pick(0, leader_first=True) is c
    assert a not in {nodes.pick(999) for _ in range(3)}
    assert a in {nodes.pick(1_000) for _ in range(3)}


def test_a_node_that_reaches_no_leader_is_not_treated_as_the_leader() -> None:
    nodes, _, b, _ = three()
    nodes.without_leader(b, 0, "B")
    assert len({nodes.pick(1_000, leader_first=True) for _ in range(3)}) == 3


def test_no_leader_errors_do_not_increase_the_backoff() -> None:
    nodes, a, _, _ = three()
    for _ in range(9):
        nodes.without_leader(a, 0)
    nodes.failed(a, 0)
    assert a.avoid_until_ms == 1_000


def test_a_busy_node_is_picked_only_if_there_is_no_other() -> None:
    nodes = NodePool(["a", "b"])
    a, b = nodes.pick(0), nodes.pick(0)
    nodes.failed(b, 0)
    assert nodes.pick(0, (), [a]) is b
    assert nodes.pick(0, (), [a, b]) is a


def test_discovered_members_come_and_go_and_configured_urls_stay() -> None:
    nodes = NodePool(["a"])
    nodes.update_members({"A": "a", "B": "b", "C": "c"}, "C")
    assert {nodes.pick(0).url for _ in range(3)} == {"a", "b", "c"}
    assert nodes.pick(0, leader_first=True).url == "c"
    nodes.update_members({"B": "b"}, None)
    assert {nodes.pick(0).url for _ in range(3)} == {"a", "b"}
    nodes.update_members({}, None)
    assert {nodes.pick(0).url for _ in range(3)} == {"a"}
    assert len(nodes) == 1


def test_the_backoff_of_a_member_survives_a_refresh() -> None:
    nodes = NodePool(["a"])
    nodes.update_members({"A": "a", "B": "b"}, None)
    b = next(node for node in nodes.by_availability(0) if node.url == "b")
    nodes.failed(b, 0)
    nodes.update_members({"A": "a", "B": "b"}, None)
    assert nodes.by_availability(0)[-1] is b
    assert [nodes.pick(10).url for _ in range(2)] == ["a", "a"]


def test_a_node_that_responds_at_a_configured_url_is_not_added_under_its_advertised_url() -> None:
    nodes = NodePool(["given"])
    given = nodes.pick(0)
    nodes.responded(given, "A", "follower")
    nodes.update_members({"A": "own", "B": "b"}, None)
    assert {node.url for node in nodes.by_availability(0)} == {"given", "b"}
    nodes.failed(given, 0)
    nodes.update_members({"A": "own", "B": "b"}, None)
    assert {node.url for node in nodes.by_availability(0)} == {"given", "own", "b"}
