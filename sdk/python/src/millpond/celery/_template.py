"""A process that has imported the application, and forks the worker's children.

As in Celery's prefork pool, the children share the application's memory and start at once. The supervisor cannot fork
them itself, because they would inherit the locks that its threads hold. So it forks the template before it has any.

A request is one byte with two file descriptors: the child's pipe, and one to which the template writes the child's
process ID and later its exit code. The template ends with the supervisor, and the children with the template.
"""

import gc
import itertools
import os
import signal
import socket
import struct
import sys
import traceback
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from multiprocessing.connection import Connection, wait
from typing import NoReturn, TypeAlias

from .._errors import Error
from .._worker.channel import Pipe

RunChild: TypeAlias = Callable[[Pipe, int, int], None]
"""Gets the pipe to the supervisor, the template's process ID, and the lowest index that no other child has."""

_NUMBER = struct.Struct("q")
_ENDED = "the process that starts the worker's processes has ended; restart the worker"


class Template:
    def __init__(self, run_child: RunChild, before_fork: Callable[[], object]) -> None:
        self._requests, theirs = socket.socketpair()
        # A collection would touch every object, and so copy the shared pages.
        gc.freeze()
        flush_output()
        self._pid = os.fork()
        if self._pid == 0:
            self._requests.close()
            _exit_after(lambda: _Server(theirs, run_child, before_fork).run())
        theirs.close()

    def fork(self, pipe: Pipe) -> "Forked":
        status, theirs = os.pipe()
        try:
            socket.send_fds(self._requests, [b"f"], [pipe.fileno(), theirs])
        except OSError:
            raise Error(_ENDED) from None
        finally:
            os.close(theirs)
        return Forked(status)

    def close(self) -> None:
        with suppress(OSError):
            self._requests.shutdown(socket.SHUT_RDWR)
            os.waitpid(self._pid, 0)
        self._requests.close()


class Forked:
    """A child, with the methods of a `multiprocessing.Process`."""

    def __init__(self, status: int) -> None:
        self._status = status
        if (pid := self._read()) is None:
            raise Error(_ENDED)
        self.pid = pid
        self.exitcode: int | None = None

    def join(self, timeout: float | None = None) -> None:
        if self.exitcode is None and wait([self._status], timeout):
            if (code := self._read()) is None:
                self.kill()
            self.exitcode = -signal.SIGKILL if code is None else code
            os.close(self._status)

    def kill(self) -> None:
        if self.exitcode is None:
            with suppress(ProcessLookupError):
                os.kill(self.pid, signal.SIGKILL)

    def _read(self) -> int | None:
        data = os.read(self._status, _NUMBER.size)
        return _NUMBER.unpack(data)[0] if data else None


class _Server:
    def __init__(self, requests: socket.socket, run_child: RunChild, before_fork: Callable[[], object]) -> None:
        self._requests = requests
        self._run_child = run_child
        self._before_fork = before_fork
        self._pid = os.getpid()
        self._children: dict[int, tuple[int, int]] = {}
        """The status pipe and the index of each process ID."""
        self._woken, self._wake = os.pipe()

    def run(self) -> None:
        os.set_blocking(self._wake, False)
        signal.set_wakeup_fd(self._wake)
        # The supervisor leads the drain.
        for number in (signal.SIGCHLD, signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT):
            signal.signal(number, lambda *_: None)
        while True:
            ready = wait([self._requests, self._woken])
            if self._woken in ready:
                os.read(self._woken, 4096)
                self._reap()
            if self._requests in ready:
                if not (descriptors := socket.recv_fds(self._requests, 1, 2)[1]):
                    return
                self._fork(*descriptors)

    def _fork(self, pipe: int, status: int) -> None:
        taken = {index for _, index in self._children.values()}
        index = next(index for index in itertools.count() if index not in taken)
        self._before_fork()
        flush_output()
        pid = os.fork()
        self._children[pid] = status, index
        if pid == 0:
            _exit_after(partial(self._become_child, pipe, index))
        os.close(pipe)
        _report(status, pid)

    def _become_child(self, pipe: int, index: int) -> None:
        signal.set_wakeup_fd(-1)
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        self._requests.close()
        for descriptor in (self._woken, self._wake, *(status for status, _ in self._children.values())):
            os.close(descriptor)
        self._run_child(Connection(pipe), self._pid, index)

    def _reap(self) -> None:
        for pid in list(self._children):
            has_ended, how = os.waitpid(pid, os.WNOHANG)
            if has_ended:
                status, _ = self._children.pop(pid)
                _report(status, os.waitstatus_to_exitcode(how))
                os.close(status)


def _report(status: int, number: int) -> None:
    with suppress(BrokenPipeError):
        os.write(status, _NUMBER.pack(number))


def _exit_after(call: Callable[[], None]) -> NoReturn:
    """Keeps a forked process from returning into its parent's code."""
    code = 1
    try:
        call()
        code = 0
    except BaseException:
        traceback.print_exc()
    finally:
        flush_output()
        os._exit(code)


def flush_output() -> None:
    for stream in filter(None, (sys.__stdout__, sys.__stderr__)):
        with suppress(Exception):
            stream.flush()
