"""Emulated buckets of two clouds on this machine, in a network namespace with only loopback."""

import contextlib
import importlib.util
import os
import shutil
import subprocess
import sys
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path

from jdml.runtime.extras import install_command

_ALONE = "JDML_ALONE"
_GS, _S3 = "http://127.0.0.1:9023", "http://127.0.0.1:9024"
_CLOSED = "127.0.0.1:9"

ENVIRONMENT = {
    "STORAGE_EMULATOR_HOST": _GS,
    "TENSORSTORE_GCS_HTTP_URL": _GS,
    "FSSPEC_GCS_TOKEN": "anon",
    "GOOGLE_AUTH_TOKEN_FOR_TESTING": "test",  # else TensorStore searches for an account
    "GCSFS_EXPERIMENTAL_ZB_HNS_SUPPORT": "false",
    "NO_GCE_CHECK": "true",
    "GCE_METADATA_ROOT": _CLOSED,
    "GCE_METADATA_HOST": _CLOSED,
    "GCE_METADATA_IP": _CLOSED,
    "GCE_METADATA_DETECT_RETRIES": "1",
    "GCE_METADATA_TIMEOUT": "1",
    "AWS_ENDPOINT_URL": _S3,
    "AWS_ACCESS_KEY_ID": "test",
    "AWS_SECRET_ACCESS_KEY": "test",
    "AWS_REGION": "us-east-1",
    "AWS_EC2_METADATA_DISABLED": "true",
    "AWS_EC2_METADATA_SERVICE_ENDPOINT": f"http://{_CLOSED}",
}
"""Addresses of the emulators for the clients, and settings that prevent a search for accounts."""

_GS_SERVER = str(Path(__file__).with_name("gs_server.py"))


def stay_alone() -> None:
    """Restarts this program in a network namespace with only loopback, so that no packet leaves it.

    Raises:
      RuntimeError: this is not permitted here, or the emulators are missing.
    """
    if not all(map(importlib.util.find_spec, ("gcp_storage_emulator", "moto", "flask", "s3fs"))):
        raise RuntimeError(
            "emulated buckets need packages; use --places disk, or install them: "
            + install_command("s3", "emulators")
        )
    if _ALONE in os.environ:
        subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
        return
    if sys.platform != "linux" or os.geteuid() or not shutil.which("unshare"):
        raise RuntimeError(
            "emulated buckets need a network namespace (root on Linux); or use --places disk"
        )
    command = ["unshare", "-n", sys.executable, *sys.orig_argv[1:]]
    os.execvpe(command[0], command, os.environ | {_ALONE: "1"})


@contextlib.contextmanager
def emulators() -> Iterator[None]:
    """Provides empty ``gs://bucket`` and ``s3://bucket`` for this process and its children."""
    os.environ.update(ENVIRONMENT)
    servers = [
        subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        for command in (
            [sys.executable, "-P", _GS_SERVER],
            [sys.executable, "-m", "moto.server", "-H", "127.0.0.1", "-p", "9024"],
        )
    ]
    try:
        for address in (_GS, _S3):
            _wait_for(address)
        request = urllib.request.Request(f"{_S3}/bucket", method="PUT")
        urllib.request.urlopen(request).close()
        yield
    finally:
        for server in servers:
            server.kill()
            server.wait()


def _wait_for(address: str) -> None:
    deadline = time.monotonic() + 60
    while True:
        try:
            urllib.request.urlopen(address).close()
            return
        except urllib.error.HTTPError:
            return  # the emulator answers
        except OSError:
            if time.monotonic() > deadline:
                raise RuntimeError(f"no emulator answers at {address}") from None
            time.sleep(0.1)
