"""Runs several processes on this machine: ``jdml launch -n 4 -- jdml train …``.

Each process runs ``jdml …``, ``python SCRIPT …`` or ``python -m module …``, and connects to the
others in ``jdml.sharding.initialize()``. Without ``--gpu`` the processes simulate hosts on the CPU.
Each line of output begins with the number of its process. When one process fails, all are ended and
the launcher exits with its exit code; with ``--restarts`` it starts all of them again instead.
Ctrl-C and SIGTERM are forwarded, and the processes have time to save.
"""

import argparse
import math
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NoReturn

from jdml.runtime.launcher import GRACE_SECONDS, python_command, run


class _Parser(argparse.ArgumentParser):
    def error(self, message: str) -> NoReturn:
        if message.startswith("unrecognized"):
            message += "; write -- before a command that has options"
        self.exit(2, f"launch: {message}; --help lists the options\n")


def main(arguments: Sequence[str] | None = None) -> int:
    parser = _Parser(
        prog="jdml launch",
        description="Run a command of jdml or a script as several processes on this machine.",
        usage="%(prog)s -n N [--devices-per-process K] [--gpu] [--port PORT] [--grace SECONDS] "
        "[--restarts R] [--min-processes M] -- (jdml COMMAND | SCRIPT | -m MODULE) [args …]",
    )
    parser.add_argument("-n", "--num-processes", type=_positive, required=True)
    parser.add_argument(
        "--devices-per-process",
        type=_positive,
        default=1,
        help="simulated CPU devices, or with --gpu GPUs, of each process (default 1)",
    )
    parser.add_argument("--gpu", action="store_true", help="give each process its own GPUs")
    parser.add_argument(
        "--port", type=_port, help="port of the coordinator on 127.0.0.1 (default: a free one)"
    )
    parser.add_argument(
        "--grace",
        type=_seconds,
        default=GRACE_SECONDS,
        metavar="SECONDS",
        help="time to save and end after Ctrl-C or SIGTERM (default %(default)g)",
    )
    parser.add_argument(
        "--restarts",
        type=_count,
        default=0,
        help=(
            "number of times all processes are restarted after one has failed; the script must "
            "resume from its checkpoint"
        ),
    )
    parser.add_argument(
        "--min-processes",
        type=_positive,
        help="with --restarts: use one process fewer in each restart, but at least this many",
    )
    parser.add_argument(
        "command",
        nargs="+",
        metavar="SCRIPT",
        help="jdml and a command, a Python script, or -m and a module; then its arguments",
    )
    options = parser.parse_args(arguments)
    script = options.command[0]
    if script not in ("-m", "jdml") and not Path(script).is_file():
        parser.error(f"{script}: no such script; expected jdml COMMAND, SCRIPT.py or -m MODULE")
    return run(
        python_command(options.command),
        restarts=options.restarts,
        min_processes=options.min_processes,
        num_processes=options.num_processes,
        devices_per_process=options.devices_per_process,
        gpu=options.gpu,
        port=options.port,
        grace=options.grace,
    )


def _number(kind: type, least: int, below: float, expected: str) -> Callable[[str], float]:
    """A type of argparse for numbers within limits."""

    def number(text: str) -> float:
        if not least <= kind(text) < below:
            raise argparse.ArgumentTypeError(f"expected {expected}, got {text}")
        return kind(text)

    return number


_positive = _number(int, 1, math.inf, "at least 1")
_count = _number(int, 0, math.inf, "at least 0")
_port = _number(int, 1, 2**16, "a port, 1 to 65535")
_seconds = _number(float, 0, math.inf, "seconds, 0 or more")


def command(arguments: Sequence[str] | None = None) -> None:
    sys.exit(main(arguments))
