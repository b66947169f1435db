"""Lists, counts and removes the jobs of a queue or a task, and keeps their run-time schedules."""

from .calls import ManagedJobs, ManagedQueue
from .counts import TaskCounts
from .schedules import ScheduleRecord

__all__ = ["ManagedJobs", "ManagedQueue", "ScheduleRecord", "TaskCounts"]
