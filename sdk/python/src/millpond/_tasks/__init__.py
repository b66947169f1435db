"""Tasks: many kinds of job in one queue.

A queue is a topic with one subscription. A job's task is named in the header `millpond-task`, and its payload is a JSON
object of the arguments. Workers, not senders, state a task's policy to the broker, so it also holds for jobs
from the outbox, from a schedule or from another language.
"""

from .dead import DeadJob
from .queue import DEFAULT_QUEUE, Queue, TaskSettings
from .task import OutboxSender, Sender, Task

__all__ = ["DEFAULT_QUEUE", "DeadJob", "OutboxSender", "Queue", "Sender", "Task", "TaskSettings"]
