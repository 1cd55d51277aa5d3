"""A real S3 server, MinIO, in a network namespace; if asked, behind a relay that delays.

The program ``minio`` must be on the path (conda-forge has it as ``minio-server``).
"""

import asyncio
import contextlib
import os
import secrets
import shutil
import socket
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path

from benchmarks.harness.crew import crew_of, serve
from benchmarks.harness.namespaces import LinkedWorker, NamespacesUnavailable

BUCKET = "s3://bucket"
PORT, RELAY_PORT = 9000, 9001  # always free, because they are inside a separate namespace


@contextlib.contextmanager
def s3_server(host: LinkedWorker, delay_s: float = 0.0) -> Iterator[dict[str, str]]:
    """Serves the empty ``BUCKET`` from this namespace; yields the variables that a client needs.

    Args:
      host: The namespace.
      delay_s: Seconds by which all bytes arrive later, in each direction.

    Raises:
      NamespacesUnavailable: MinIO is not installed.
    """
    with switched_s3_server(host, delay_s) as (access, _):
        yield access


@contextlib.contextmanager
def switched_s3_server(
    host: LinkedWorker, delay_s: float = 0.0
) -> Iterator[tuple[dict[str, str], Callable[[bool], None]]]:
    """Like :func:`s3_server`; also yields a function that kills the server or starts it again."""
    if shutil.which("minio") is None:
        raise NamespacesUnavailable("missing minio (in conda-forge's package minio-server)")
    user, password = secrets.token_hex(8), secrets.token_hex(16)
    env = os.environ | {
        "PYTHONPATH": str(Path(__file__).resolve().parents[2]),
        "MINIO_ROOT_USER": user,
        "MINIO_ROOT_PASSWORD": password,
        "MINIO_UPDATE": "off",
        "MINIO_BROWSER": "off",
    }
    command = host.command(sys.executable, "-m", "benchmarks.harness.s3_server")
    with tempfile.TemporaryDirectory() as folder, crew_of([command], env) as crew:
        crew.ask("start", folder=folder, delay_s=delay_s)
        access = {
            "AWS_ENDPOINT_URL": f"http://{host.address}:{RELAY_PORT if delay_s else PORT}",
            "AWS_ACCESS_KEY_ID": user,
            "AWS_SECRET_ACCESS_KEY": password,
            "AWS_DEFAULT_REGION": "us-east-1",
            "AWS_EC2_METADATA_DISABLED": "true",
            "no_proxy": host.address,
        }

        def switch(on: bool) -> None:
            crew.ask("switch", on=on)

        yield access, switch


def relay(listener: socket.socket, port: int, delay_s: float) -> None:
    """Passes connections on to a port of the loopback interface, until the process ends.

    The delay does not limit the rate. TCP's acknowledgments come from the relay and are not
    delayed, so this slows requests and answers but not the growth of TCP's window.
    """

    async def copy(source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
        on_the_way: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue()

        async def deliver() -> None:
            with contextlib.closing(sink), contextlib.suppress(ConnectionError):
                while True:
                    due, data = await on_the_way.get()
                    await asyncio.sleep(due - time.monotonic())
                    if not data:
                        return
                    sink.write(data)
                    await sink.drain()

        delivery = asyncio.create_task(deliver())
        with contextlib.suppress(ConnectionError):
            while data := await source.read(1 << 20):
                on_the_way.put_nowait((time.monotonic() + delay_s, data))
        on_the_way.put_nowait((time.monotonic() + delay_s, b""))
        await delivery

    async def connect(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        far_reader, far_writer = await asyncio.open_connection("127.0.0.1", port)
        await asyncio.gather(copy(reader, far_writer), copy(far_reader, writer))

    async def listen() -> None:
        await (await asyncio.start_server(connect, sock=listener)).serve_forever()

    asyncio.run(listen())


def main() -> None:
    """Runs inside the namespace, until its input ends."""
    command = ["minio", "server", "--quiet", "--address", f":{PORT}"]
    running: list[subprocess.Popen[bytes]] = []

    def switch(on: bool) -> None:
        if on and not running:
            running.append(subprocess.Popen(command, stdout=sys.stderr))
        elif running and not on:
            running[0].kill()
            running.pop().wait()

    def start(folder: str, delay_s: float) -> None:
        Path(folder, "data", BUCKET.removeprefix("s3://")).mkdir(parents=True)
        command.extend(["--certs-dir", f"{folder}/certs", f"{folder}/data"])
        switch(True)
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        while running[0].poll() is None:
            with contextlib.suppress(OSError):
                direct.open(f"http://127.0.0.1:{PORT}/minio/health/cluster").close()
                break
            time.sleep(0.1)
        else:
            raise RuntimeError(f"minio ended with status {running[0].returncode}")
        arguments = socket.create_server(("", RELAY_PORT)), PORT, delay_s
        threading.Thread(target=relay, args=arguments, daemon=True).start()

    try:
        serve({"start": start, "switch": switch})
    finally:
        switch(False)


if __name__ == "__main__":
    main()
