"""Keeps a handler's stated concurrency over all homes of its topic. The dispatcher's lock guards it.

Every home may ask for the free slots, so an idle or unreachable one costs nothing. A message that then finds none is
given back. Its home claims an equal part of the slots, as does one that fills its room with several messages, and the
others leave that part alone. A claim ends when its home has not used its room for a while.
"""

from collections import Counter

from .._clock import now

_CLAIM_S = 0.5


class Turns:
    def __init__(self) -> None:
        self.running = Counter[str]()
        """The jobs of each home."""
        self._claims: dict[str, float | None] = {}
        """For each home with a claim, oldest first, the time since which it has had room."""

    def elsewhere(self, home: str, slots: int) -> int:
        """Returns how many of `slots` the other homes use or claim."""
        for claimant, since in list(self._claims.items()):
            if self._room(claimant, slots) <= 0:
                self._claims[claimant] = None
            elif since is None:
                self._claims[claimant] = now()
            elif now() >= since + _CLAIM_S:
                del self._claims[claimant]
        return self._elsewhere(home, slots)

    def admit(self, home: str, slots: int, taken: int) -> int:
        """Returns how many messages of a take have a slot."""
        if fitting := max(min(taken, slots - self.running.total()), 0):
            self._claims.pop(home, None)
        if fitting < taken or taken >= max(self._room(home, slots), 2):
            self._claims[home] = None
        return fitting

    def _room(self, home: str, slots: int) -> int:
        return slots - self.running[home] - self._elsewhere(home, slots)

    def _elsewhere(self, home: str, slots: int) -> int:
        # The oldest claims get the remainder, so a single slot goes to each home in turn.
        count = len(self._claims.keys() | {home})
        parts = Counter({claimant: (slots + count - 1 - rank) // count for rank, claimant in enumerate(self._claims)})
        return sum(used for other, used in (parts | self.running).items() if other != home)
