"""Connects all processes at the coordinator's address before JAX's own service starts there.

If a process does not connect in time, JAX aborts the interpreter and does not name the process.
Here process 0 listens first and records the connections, so that every process can raise an
exception that names the missing ones. Then the port is free for JAX.

Every other process sends the line ``jdml <process_id> <num_processes>``. Process 0 replies ``go``
once all have connected, or ``no <reason>`` if their numbers conflict.
"""

import contextlib
import socket
import time

_GREETING = "jdml"
_GO, _NO = b"go\n", b"no "
_RETRY_SECONDS = 0.05


def meet(coordinator: str, num_processes: int, process_id: int, timeout: float) -> None:
    """Returns when all processes have connected to process 0, which listens.

    Args:
      coordinator: ``"host:port"`` of process 0, to which the others connect.
      num_processes: number of processes.
      process_id: number of this process.
      timeout: seconds to wait for the others, or for process 0.

    Raises:
      TimeoutError: process 0 cannot be reached, or some processes did not connect; names them.
      RuntimeError: two processes have the same number, or expect different numbers of processes.
      OSError: process 0 cannot listen at the address (the port is in use, or the host is another).
    """
    host, _, port = coordinator.rpartition(":")
    host = host.strip("[]")
    if not host or not port.isdigit():
        raise ValueError(f"expected a coordinator as 'host:port', got {coordinator!r}")
    deadline = time.monotonic() + timeout
    if process_id == 0:
        _gather(host, int(port), num_processes, deadline, timeout)
    else:
        _join(host, int(port), num_processes, process_id, deadline, timeout)


def _left(deadline: float) -> float:
    return max(deadline - time.monotonic(), 0.001)


def _line(connection: socket.socket, seconds: float) -> str:
    """Receives one line; empty if the other side sends nothing or closes the connection."""
    connection.settimeout(seconds)
    data = b""
    try:
        while not data.endswith(b"\n") and len(data) < 1000:
            received = connection.recv(1000)
            if not received:
                break
            data += received
    except OSError:
        return ""
    return data.decode(errors="replace").strip()


def _listen(host: str, port: int) -> socket.socket:
    if host in ("127.0.0.1", "localhost"):
        return socket.create_server((host, port))
    if socket.has_dualstack_ipv6():
        return socket.create_server(("", port), family=socket.AF_INET6, dualstack_ipv6=True)
    return socket.create_server(("", port))


def _gather(host: str, port: int, num: int, deadline: float, timeout: float) -> None:
    """Accepts a connection from every other process, then replies to all; runs in process 0."""
    present: dict[int, socket.socket] = {}
    problem = ""
    with contextlib.ExitStack() as stack:
        server = stack.enter_context(_listen(host, port))
        while len(present) < num - 1 and not problem:
            server.settimeout(_left(deadline))
            try:
                connection, _ = server.accept()
            except TimeoutError:
                missing = sorted(set(range(1, num)) - set(present))
                raise TimeoutError(
                    f"process 0 waited {timeout:g} s at {host}:{port} for {num - 1} others; "
                    f"process {', '.join(map(str, missing))} did not connect. Check that all "
                    "processes were started with the same coordinator address and call "
                    "initialize()."
                ) from None
            stack.enter_context(connection)
            words = _line(connection, min(5.0, _left(deadline))).split()
            if len(words) != 3 or words[0] != _GREETING:
                continue  # another program has connected to the port
            rank, count = int(words[1]), int(words[2])
            if count != num:
                problem = f"process 0 expects {num} processes, process {rank} expects {count}"
            elif rank in present or not 0 < rank < num:
                problem = f"process_id={rank} is used twice, or is not between 1 and {num - 1}"
            else:
                present[rank] = connection
        recipients = [*present.values(), connection] if problem else list(present.values())
        for other in recipients:
            with contextlib.suppress(OSError):
                other.sendall(_NO + problem.encode() + b"\n" if problem else _GO)
        # Wait for the other side to close first, so that no TIME_WAIT blocks this port.
        for other in recipients:
            _line(other, 1.0)
    if problem:
        raise RuntimeError(
            f"{problem}; start each process with its own process_id, and all with the same "
            "num_processes"
        )


def _join(host: str, port: int, num: int, rank: int, deadline: float, timeout: float) -> None:
    """Connects to process 0 and waits for its reply, retrying until the deadline."""
    reason = ""
    while time.monotonic() < deadline:
        try:
            with socket.create_connection((host, port), timeout=_left(deadline)) as connection:
                connection.sendall(f"{_GREETING} {rank} {num}\n".encode())
                answer = _line(connection, _left(deadline))
        except OSError as error:
            reason = str(error)
        else:
            if answer.encode() + b"\n" == _GO:
                return
            if answer.startswith(_NO.decode()):
                raise RuntimeError(answer[len(_NO) :])
            reason = "it closed the connection before all processes had connected"
        time.sleep(_RETRY_SECONDS)
    raise TimeoutError(
        f"process {rank} of {num} could not connect to process 0 at {host}:{port} within "
        f"{timeout:g} s ({reason}). Check that process 0 is running there, that the name resolves "
        "to its host, and that the port is open between the hosts."
    )
