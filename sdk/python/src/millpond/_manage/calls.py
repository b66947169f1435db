"""The calls with which a queue and a task list, count, cancel and remove their jobs and their run-time schedules."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from datetime import datetime
from itertools import islice
from typing import Literal, TypeVar

from .._client import Client
from .._job_record import JobRecord
from .cancellation import UnfinishedStates, cancel_jobs
from .counts import TaskCounts, count_by_task, count_jobs
from .listing import get, list_jobs
from .removal import FinishedStates, remove_jobs
from .schedules import ScheduleRecord, get_schedule, list_schedules, remove_schedule, switch_schedule
from .selection import OMITTED, Names, Place, States, select, stated, unless_missing

T = TypeVar("T")

_ITEMS_PER_THREAD_CALL = 20


class ManagedJobs:
    """These calls cover every home of the queue. Reading needs the scope `read`, and a change needs `admin`.

    `state`, and on a queue also `task`, take one name or several. An empty list selects nothing.
    A call that changes jobs refuses None for a condition.
    """

    def jobs(
        self, *, task: Names = None, state: States = None, skip: int = 0, limit: int | None = None
    ) -> Iterator[JobRecord]:
        """Yields jobs, newest first, and fetches them page by page.

        With `state`, it lists each state in turn: unfinished and dead jobs oldest first, and the others newest first.
        """
        return list_jobs(place := self._place(), select(place, task, state, limit, skip))

    def ajobs(
        self, *, task: Names = None, state: States = None, skip: int = 0, limit: int | None = None
    ) -> AsyncIterator[JobRecord]:
        """Is `jobs` for `async for`."""
        return _off_loop(self.jobs(task=task, state=state, skip=skip, limit=limit))

    def count_jobs(self, *, task: Names = None, state: States = None, limit: int | None = None) -> int:
        """Counts the jobs that `jobs` would list. It stops at `limit`, which saves time in a long history."""
        return count_jobs(place := self._place(), select(place, task, state, limit))

    async def acount_jobs(self, *, task: Names = None, state: States = None, limit: int | None = None) -> int:
        """Is `count_jobs` for async code."""
        return await asyncio.to_thread(self.count_jobs, task=task, state=state, limit=limit)

    def cancel_jobs(self, *, task: Names = OMITTED, state: UnfinishedStates = OMITTED, limit: int | None = None) -> int:
        """Cancels the waiting jobs that `jobs` would list, and returns their number. `state` can add running ones."""
        given = stated(task=task, state=state)
        return cancel_jobs(place := self._place(), select(place, given.get("task"), given.get("state"), limit))

    async def acancel_jobs(
        self, *, task: Names = OMITTED, state: UnfinishedStates = OMITTED, limit: int | None = None
    ) -> int:
        """Is `cancel_jobs` for async code."""
        return await asyncio.to_thread(self.cancel_jobs, task=task, state=state, limit=limit)

    def remove_jobs(
        self,
        *,
        state: FinishedStates,
        task: Names = OMITTED,
        finished_before: datetime = OMITTED,
        limit: int | None = None,
    ) -> int:
        """Removes finished jobs for good, and returns their number."""
        given = stated(task=task, finished_before=finished_before)
        place = self._place()
        return remove_jobs(place, select(place, given.get("task"), state, limit), given.get("finished_before"))

    async def aremove_jobs(
        self,
        *,
        state: FinishedStates,
        task: Names = OMITTED,
        finished_before: datetime = OMITTED,
        limit: int | None = None,
    ) -> int:
        """Is `remove_jobs` for async code."""
        return await asyncio.to_thread(
            self.remove_jobs, state=state, task=task, finished_before=finished_before, limit=limit
        )

    def schedules(self) -> Iterator[ScheduleRecord]:
        """Yields the schedules from `set_schedule` by name. The declared ones are not among them."""
        return list_schedules(self._place())

    def aschedules(self) -> AsyncIterator[ScheduleRecord]:
        """Is `schedules` for `async for`."""
        return _off_loop(self.schedules())

    def get_schedule(self, name: str) -> ScheduleRecord | None:
        """Returns a schedule from `set_schedule`, if it exists."""
        return get_schedule(self._place(), name)

    async def aget_schedule(self, name: str) -> ScheduleRecord | None:
        """Is `get_schedule` for async code."""
        return await asyncio.to_thread(self.get_schedule, name)

    def pause_schedule(self, name: str) -> bool:
        """Drops the occurrences of a schedule from `set_schedule`, and returns whether it exists."""
        return switch_schedule(self._place(), name, paused=True)

    async def apause_schedule(self, name: str) -> bool:
        """Is `pause_schedule` for async code."""
        return await asyncio.to_thread(self.pause_schedule, name)

    def resume_schedule(self, name: str) -> bool:
        """Lets a paused schedule go on with its next occurrence, and returns whether it exists."""
        return switch_schedule(self._place(), name, paused=False)

    async def aresume_schedule(self, name: str) -> bool:
        """Is `resume_schedule` for async code."""
        return await asyncio.to_thread(self.resume_schedule, name)

    def remove_schedule(self, name: str) -> bool:
        """Removes a schedule from `set_schedule`, and returns whether it existed. The jobs that it has sent stay."""
        return remove_schedule(self._place(), name)

    async def aremove_schedule(self, name: str) -> bool:
        """Is `remove_schedule` for async code."""
        return await asyncio.to_thread(self.remove_schedule, name)

    def _place(self) -> Place:
        raise NotImplementedError


class ManagedQueue(ManagedJobs):
    """The calls that concern a whole queue."""

    def counts_by_task(self) -> dict[str, TaskCounts]:
        """Returns the unfinished and dead jobs of each task that has any. Jobs without a task are under ""."""
        return count_by_task(self._place())

    async def acounts_by_task(self) -> dict[str, TaskCounts]:
        """Is `counts_by_task` for async code."""
        return await asyncio.to_thread(self.counts_by_task)

    def pause(self) -> None:
        """Keeps all jobs from starting on any worker, until `resume`. Running ones finish, and sends are accepted."""
        self._control("pause")

    async def apause(self) -> None:
        """Is `pause` for async code."""
        await asyncio.to_thread(self.pause)

    def resume(self) -> None:
        """Ends the queue's pause. That of a task stays."""
        self._control("resume")

    async def aresume(self) -> None:
        """Is `resume` for async code."""
        await asyncio.to_thread(self.resume)

    def is_paused(self) -> bool:
        """Returns whether the queue is paused on all its homes."""
        if recording := (place := self._place()).homes.first.recording:
            return recording._is_paused(place.queue)
        with unless_missing():
            return all(get(home, place.spec.path, {}, "paused")["paused"] for home in place.clients)
        return False

    async def ais_paused(self) -> bool:
        """Is `is_paused` for async code."""
        return await asyncio.to_thread(self.is_paused)

    def _control(self, action: Literal["pause", "resume"]) -> None:
        if recording := (place := self._place()).homes.first.recording:
            return recording._control(place.queue, None, {"paused": action == "pause"})

        def control(home: Client) -> None:
            # The read also finds a member that responds. The change is sent once, as a late copy could undo the next.
            found = None
            with unless_missing():
                found = get(home, place.spec.path, {}, "paused")
            if not found:
                # No worker has run yet, and the first must already find the pause.
                place.spec.declare(home.transport)
            home.transport.change("POST", f"{place.spec.path}/{action}", b"{}", expect="done")

        place.homes.change(control)


async def _off_loop(items: Iterator[T]) -> AsyncIterator[T]:
    while some := await asyncio.to_thread(lambda: list(islice(items, _ITEMS_PER_THREAD_CALL))):
        for item in some:
            yield item
