"""The queue in which the inner shares of one share take turns.

A signal handler or a finalizer may release a share, so there is no mutex. Instead, each step can be
repeated, and whoever changes the queue publishes that before looking at the others.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterable
from itertools import islice, takewhile
from operator import attrgetter


class Turn:
    """A place in the queue. It is granted once no earlier one conflicts with it."""

    def __init__(self, is_shared: bool) -> None:
        self.is_shared = is_shared
        self.is_granted = False
        self.on_grant: Callable[[], None] | None = None

    def grant(self) -> None:
        self.is_granted = True
        if on_grant := self.on_grant:
            on_grant()


class TurnQueue:
    """Grants the first turn, or all shared ones at the front.

    Only the end of a writer looks at more than one turn, so many inner shares stay cheap.
    """

    def __init__(self) -> None:
        # A dict would search for its first key among all that were removed.
        self._turns: OrderedDict[Turn, None] = OrderedDict()
        # Has each writer from before it enters `_turns` until after it has left.
        self._writers: set[Turn] = set()
        self._recent_writer: Turn | None = None

    def __bool__(self) -> bool:
        return bool(self._turns)

    def add(self, turn: Turn) -> None:
        if not turn.is_shared:
            self._writers.add(turn)
            self._turns[turn] = None
            self._recent_writer = turn
            self._grant_first()
            return

        # While that writer is queued, it is ahead of the reader, and its end will see the reader.
        earlier_writer = self._recent_writer
        self._turns[turn] = None
        if not self._writers:
            turn.grant()
        elif earlier_writer not in self._turns:
            self._grant_readers()

    def remove(self, turn: Turn) -> None:
        self._turns.pop(turn, None)
        self._writers.discard(turn)

        self._grant_first()
        if not turn.is_shared:
            self._grant_readers()

    def has_reader_first(self) -> bool:
        return any(turn.is_shared for turn in self._copy(_first))

    def _grant_first(self) -> None:
        for turn in self._copy(_first):
            turn.grant()

    def _grant_readers(self) -> None:
        for turn in self._copy(_leading_readers):
            turn.grant()

    def _copy(self, select: Callable[[Iterable[Turn]], Iterable[Turn]]) -> list[Turn]:
        while True:
            selection = select(self._turns)
            try:
                return list(selection)
            except RuntimeError:
                # Another thread or a signal handler has changed the queue.
                continue


def _first(turns: Iterable[Turn]) -> Iterable[Turn]:
    return islice(turns, 1)


def _leading_readers(turns: Iterable[Turn]) -> Iterable[Turn]:
    return takewhile(attrgetter("is_shared"), turns)
