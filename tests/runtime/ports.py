"""Ports that no other program takes before a test's server listens there."""

import contextlib
import socket
import sys


@contextlib.contextmanager
def reserved_port():
    """A port of 127.0.0.1 that refuses connections until a server with SO_REUSEADDR listens."""
    with socket.socket() as holder:
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        holder.bind(("127.0.0.1", 0))
        port = holder.getsockname()[1]
        if sys.platform != "linux":  # only Linux lets the server bind it too
            holder.close()
        yield port
