"""Divides a worker's slots among its handlers. The dispatcher's lock guards the counts."""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field

from .._declare import SubscriptionSpec
from .._errors import Refused
from .options import Options

STUCK_MAX = 100
_SHARED_SLOTS = 32
_SHARED_SLOTS_PER_PROCESS = 8
_HANDLER_SLOTS_PER_PROCESS = 16


@dataclass(eq=False, slots=True)
class Subscription:
    """A handler's subscription, and its use of the worker."""

    index: int
    spec: SubscriptionSpec
    budget: "Budget"
    slots_per_process: int
    slots: int
    running: int = 0
    forwarding: int = 0
    """The finished jobs that still have messages to publish. They slow only this handler down."""
    stuck: int = 0
    """The jobs that ignore their signal. They hold no slot."""
    refusal: Refused | None = None
    paused_until: float = 0.0

    def room(self) -> int:
        """Returns how many more jobs may start."""
        if self.stuck >= STUCK_MAX:
            return 0
        return min(self.slots - self.running - self.forwarding, self.budget.room(self.running))

    def add_running(self, count: int) -> None:
        self.running += count
        self.budget.running += count


@dataclass(eq=False, slots=True)
class Budget:
    """Slots that several handlers share, and that one take per cluster fills. A broker serves the least busy first."""

    slots: int
    keeps_headroom: bool = False
    subscriptions: list[Subscription] = field(default_factory=list)
    running: int = 0

    def room(self, running: int = 0, reserved: int = 0) -> int:
        """Returns how many slots a handler with `running` jobs may fill."""
        free = self.slots - self.running - reserved
        # With headroom, a handler starts a job only while it has fewer than there are free slots. So a few slow
        # handlers with a backlog cannot fill the worker, and one that has no job can use the last slot.
        return (free - running + 1) // 2 if self.keeps_headroom else free


def plan(specs: Sequence[SubscriptionSpec], options: Options) -> list[Budget]:
    """Returns one budget if the worker has a limit. Otherwise handlers with a concurrency get one per cluster."""
    processes, limit = options.processes, options.concurrency
    if options.one_job_per_process:
        limit = min(limit or processes, processes)
    shared = Budget(limit or max(_SHARED_SLOTS, _SHARED_SLOTS_PER_PROCESS * processes))
    stated: defaultdict[str, Budget] = defaultdict(lambda: Budget(0))
    for index in options.choose(specs):
        spec = specs[index]
        slots = spec.concurrency or limit or _HANDLER_SLOTS_PER_PROCESS
        budget = stated[spec.topic.cluster] if spec.concurrency and not limit else shared
        budget.subscriptions.append(Subscription(index, spec, budget, slots, slots * processes))
    for budget in stated.values():
        budget.slots = sum(subscription.slots for subscription in budget.subscriptions)
    shared.keeps_headroom = not limit and len(shared.subscriptions) > 1
    return [budget for budget in (shared, *stated.values()) if budget.subscriptions]
