"""A relay that loses QUIC's packets."""

import random
import selectors
import socket
import threading
from typing import Any


class Relay:
    """Forwards UDP on loopback, and drops a share of the requests and of the responses."""

    def __init__(self, target: str) -> None:
        self.request_loss = self.response_loss = 0.0
        self._target = ("127.0.0.1", int(target.split(":")[1]))
        self._front = socket.socket(type=socket.SOCK_DGRAM)
        self._front.bind(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self._front.getsockname()[1]}"
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def close(self) -> None:
        self._stopped.set()
        self._thread.join()

    def _run(self) -> None:
        backs: dict[Any, socket.socket] = {}
        with selectors.DefaultSelector() as selector:
            selector.register(self._front, selectors.EVENT_READ)
            while not self._stopped.is_set():
                for key, _ in selector.select(0.1):
                    if client := key.data:
                        data = backs[client].recv(65_536)
                        if random.random() >= self.response_loss:
                            self._front.sendto(data, client)
                        continue
                    data, client = self._front.recvfrom(65_536)
                    if client not in backs:
                        backs[client] = socket.socket(type=socket.SOCK_DGRAM)
                        selector.register(backs[client], selectors.EVENT_READ, client)
                    if random.random() >= self.request_loss:
                        backs[client].sendto(data, self._target)
        for one in (self._front, *backs.values()):
            one.close()
