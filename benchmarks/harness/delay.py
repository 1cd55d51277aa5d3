"""Delays every packet between two linked workers, on kernels without netem.

A process in the bridge's namespace takes the place of the bridge. It reads Ethernet frames from one
link with a packet socket, and writes them to the other when their time has come. The delay thus
holds for all traffic, also for connections whose ports Gloo chooses itself.
"""

import contextlib
import itertools
import os
import queue
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from benchmarks.harness.crew import crew_of, serve
from benchmarks.harness.namespaces import LinkedWorker

# Linux's numbers, for which Python has no names.
_ETH_P_ALL, _SOL_PACKET, _PACKET_VNET_HDR, _SO_RCVBUFFORCE = 3, 263, 15, 33


@contextlib.contextmanager
def delayed_link(workers: Sequence[LinkedWorker]) -> Iterator[Callable[[float], object]]:
    """Yields a function that sets the delay in each direction, in seconds; it begins at 0."""
    if len(workers) != 2:
        raise ValueError(f"a delayed link connects 2 workers, got {len(workers)}")
    bridge, ports = workers[0].port[0], [worker.port[1] for worker in workers]
    for port in ports:
        subprocess.run(["ip", "-n", bridge, "link", "set", port, "nomaster"], check=True)
    command = [
        "ip",
        "netns",
        "exec",
        bridge,
        sys.executable,
        "-m",
        "benchmarks.harness.delay",
        *ports,
    ]
    with crew_of([command], dict(os.environ, PYTHONPATH=str(Path(__file__).parents[2]))) as relay:
        relay.ask("delay", seconds=0.0)
        yield lambda seconds: relay.ask("delay", seconds=seconds)


def keep_windows_open(workers: Sequence[LinkedWorker]) -> None:
    """Makes the TCP window of new connections grow to the size of their messages, and stay there.

    A message then takes one trip. By default the window shrinks while a connection is idle, or with
    BBR follows an estimate of the bandwidth, which adds several round trips at unpredictable times.
    The settings apply only in the workers' namespaces.
    """
    settings = {"tcp_congestion_control": "reno", "tcp_slow_start_after_idle": "0"}
    for worker, (name, value) in itertools.product(workers, settings.items()):
        command = worker.command("sh", "-c", f"echo {value} > /proc/sys/net/ipv4/{name}")
        subprocess.run(command, check=True)


def _packet_socket(port: str) -> socket.socket:
    link = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(_ETH_P_ALL))
    # A veth link leaves checksums and segmentation undone; this header passes that on.
    link.setsockopt(_SOL_PACKET, _PACKET_VNET_HDR, 1)
    link.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, 2**26)
    link.bind((port, _ETH_P_ALL))
    return link


def main(ports: Sequence[str]) -> None:
    """Forwards frames between two interfaces until the input ends."""
    setting = {"seconds": 0.0}

    def receive(link: socket.socket, frames: queue.SimpleQueue[tuple[float, bytes]]) -> None:
        while True:
            frame, address = link.recvfrom(2**17)
            if address[2] != socket.PACKET_OUTGOING:
                frames.put((time.monotonic() + setting["seconds"], frame))

    def send(link: socket.socket, frames: queue.SimpleQueue[tuple[float, bytes]]) -> None:
        while True:
            due, frame = frames.get()
            time.sleep(max(0.0, due - time.monotonic()))
            with contextlib.suppress(OSError):  # a full queue drops the frame, as a switch does
                link.send(frame)

    links = [_packet_socket(port) for port in ports]
    for source, target in (links, links[::-1]):
        frames: queue.SimpleQueue[tuple[float, bytes]] = queue.SimpleQueue()
        for work, link in ((receive, source), (send, target)):
            threading.Thread(target=work, args=(link, frames), daemon=True).start()
    serve({"delay": setting.update})


if __name__ == "__main__":
    main(sys.argv[1:])
