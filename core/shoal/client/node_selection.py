"""Chooses the board for the next request: the leader if only it can answer, otherwise each available board in turn."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from shoal.base.backoff import backoff


class Board:
    """The URL of a board, its node id if known, and until when it is avoided after a failure.

    `given` is true for a URL that the caller of `connect` gave, and false for one that the cluster has told.
    """

    __slots__ = ("failures", "given", "node_id", "resting_until_ms", "url")

    def __init__(self, url: str, *, given: bool = True, node_id: str | None = None) -> None:
        self.url = url
        self.given = given
        self.node_id = node_id
        self.failures = 0
        self.resting_until_ms = 0


class NodePool:
    """The boards of one store: those that the caller gave, and the present members of their cluster.

    After a failure, a board is avoided for `rest_ms`. The time doubles with each further failure, up to `max_rest_ms`.
    """

    def __init__(self, urls: Sequence[str], *, rest_ms: int = 1_000, max_rest_ms: int = 30_000) -> None:
        self._boards = [Board(url) for url in urls]
        self._rest_ms = rest_ms
        self._max_rest_ms = max_rest_ms
        self._turn = 0
        self._leader_id: str | None = None

    def __len__(self) -> int:
        return len(self._boards)

    def pick(
        self,
        now_ms: int,
        tried: Collection[Board] = (),
        busy: Collection[Board] = (),
        *,
        leader_first: bool = False,
    ) -> Board:
        """The board to ask next: the leader if `leader_first` and it is available, otherwise the next available board.

        Boards in `tried` are used only if all available ones are in it, and boards in `busy` only if there is no other.
        If no board is available, the one that will be available first is used.
        """
        in_turn = self._boards[self._turn :] + self._boards[: self._turn]
        in_turn = [board for board in in_turn if board not in busy] or in_turn
        awake = [board for board in in_turn if board.resting_until_ms <= now_ms]
        fresh = [board for board in awake if board not in tried]
        if leader_first and self._leader_id is not None:
            fresh.sort(key=lambda board: board.node_id != self._leader_id)
        choice = (fresh or awake or [min(in_turn, key=lambda board: board.resting_until_ms)])[0]
        self._turn = (self._boards.index(choice) + 1) % len(self._boards)
        return choice

    def fresh(self, now_ms: int, tried: Collection[Board]) -> bool:
        """Whether a board that is not in `tried` is available, so that it can be asked without a pause."""
        return any(board.resting_until_ms <= now_ms and board not in tried for board in self._boards)

    def likeliest(self, now_ms: int) -> list[Board]:
        """All boards, the available ones first. Does not change whose turn it is."""
        return sorted(self._boards, key=lambda board: max(board.resting_until_ms, now_ms))

    def failed(self, board: Board, now_ms: int) -> None:
        """Avoid `board` for some time, which grows with each failure."""
        board.failures += 1
        self._rest(board, now_ms + int(backoff(board.failures, self._rest_ms, self._max_rest_ms)))

    def without_leader(self, board: Board, now_ms: int, leader_id: str | None = None) -> None:
        """Note that `board` answered but has no connection to a leader. It is avoided for about as long as an election.

        `leader_id` is the leader that it named, if any, which another board may be able to reach.
        """
        self._rest(board, now_ms + self._rest_ms)
        if leader_id is not None and leader_id != board.node_id:
            self._leader_id = leader_id

    def _rest(self, board: Board, until_ms: int) -> None:
        board.resting_until_ms = until_ms
        if board.node_id == self._leader_id:
            self._leader_id = None

    def answered(self, board: Board, node_id: str | None = None, role: str | None = None) -> None:
        """Note that `board` answered, with its node id and role if it sent them. It is available again."""
        board.failures = 0
        board.resting_until_ms = 0
        if node_id is None:
            return
        board.node_id = node_id
        if role == "leader":
            self._leader_id = node_id
        elif self._leader_id == node_id:
            self._leader_id = None

    def learn(self, members: Mapping[str, str], leader_id: str | None) -> None:
        """Update the boards from the members of the cluster (URLs by node id).

        A node that answers at a URL that the caller gave does not get a second one.
        """
        known = {board.url: board for board in self._boards}
        kept = [board for board in self._boards if board.given]
        at_home = {board.node_id for board in kept if not board.failures}
        for node_id, url in members.items():
            board = known.get(url)
            if board is not None and board.given:
                board.node_id = node_id
            elif node_id not in at_home:
                board = board or Board(url, given=False)
                board.node_id = node_id
                kept.append(board)
        self._boards = kept
        self._leader_id = leader_id
