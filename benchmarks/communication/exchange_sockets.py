"""An exchange over plain TCP connections, which shows what the links can carry."""

import socket
import threading
from collections.abc import Callable, Sequence


class Ring:
    """The connections of one worker, to the next worker and from the previous one."""

    def __init__(
        self, addresses: Sequence[str], port: int, worker: int, meet: Callable[[], object]
    ) -> None:
        with socket.create_server((addresses[worker], port)) as server:
            meet()  # all workers listen
            self.next = socket.create_connection((addresses[(worker + 1) % len(addresses)], port))
            self.previous, _ = server.accept()

    def shift(self, out: bytearray, into: bytearray) -> None:
        """Sends ``out`` while it receives ``into``."""
        sender = threading.Thread(target=self.next.sendall, args=(out,))
        sender.start()
        missing = memoryview(into)
        while missing:
            num_bytes = self.previous.recv_into(missing)
            if not num_bytes:
                raise ConnectionError("the previous worker has closed its connection")
            missing = missing[num_bytes:]
        sender.join()
