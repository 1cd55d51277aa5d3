"""The rate of accepted tokens while islands are killed: ``python -m benchmarks.islands.churn``.

Four islands train a small decoder through an S3 server, first undisturbed. Then one after the other
is killed with SIGKILL and started again at once: a new Python process, which imports, compiles
without a cache and catches up. Only the tokens in the records of rounds count.

Each step takes a fixed time, most of it asleep. Otherwise the survivors would get the processor of
the killed island, and make up for it.
"""

import contextlib
import random
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import tyro

from benchmarks.decoder.problem import Shape, Task, write_problem
from benchmarks.harness.crew import crew_of
from benchmarks.harness.driver import environment
from benchmarks.harness.machine import machine
from benchmarks.harness.namespaces import NamespacesUnavailable, linked_workers, shape
from benchmarks.harness.s3_server import s3_server

SHAPE = Shape(num_layers=2, embed_dim=64, num_heads=2, num_kv_heads=2, mlp_dim=192)
PROGRAM = (sys.executable, "-m", "benchmarks.islands.churn_island")


@dataclass(frozen=True)
class Options:
    """Options of the benchmark."""

    num_islands: int = 4
    rate: float = 50.0
    """Bandwidth of an island's link, in Mbit/s."""
    step_s: float = 0.25
    every: int = 20
    """Steps of a round."""
    grace: float = 3.0
    """Seconds after which a silent island is not waited for."""
    period_s: float = 60.0
    """There is one kill in the first third of each period."""
    kills: int = 4
    seed: int = 0


def rate_between(rounds: Sequence[Sequence[float]], begin: float, end: float) -> float:
    """Tokens a second, from the last round before ``begin`` to the first after ``end``.

    ``rounds`` has the wall time, the accepted tokens and the number of changes of each round.
    """
    first = max(when for when, *_ in rounds if when <= begin)
    last = min(when for when, *_ in rounds if when >= end)
    return sum(tokens for when, tokens, _ in rounds if first < when <= last) / (last - first)


def measure(options: Options, scratch: Path) -> tuple[float, float, list[float]]:
    """Accepted tokens a second without and with kills, and the seconds of each absence."""
    count, problem = options.num_islands, scratch / "problem.npz"
    write_problem(Task(SHAPE, num_workers=count, batch=1, seq_len=64), problem)
    with (
        linked_workers(1 + count) as (host, *workers),
        s3_server(host) as access,
        crew_of([host.command(*PROGRAM, "watch")], env := environment() | access) as watcher,
        contextlib.ExitStack() as stack,
    ):
        shape(workers, options.rate, both_ways=True)
        env |= {"JAX_ENABLE_COMPILATION_CACHE": "false"}
        processes: dict[int, subprocess.Popen[bytes]] = {}

        def start(k: int) -> None:
            own = (problem, k, count, options.step_s, options.every, options.grace)
            command = workers[k].command(*PROGRAM, "train", *map(str, own))
            log = stack.enter_context((scratch / f"{k}.log").open("a"))
            processes[k] = stack.enter_context(
                subprocess.Popen(command, env=env, stdout=log, stderr=log)
            )
            stack.callback(processes[k].kill)

        def full_round_after(moment: float) -> list[list[float]]:
            """All rounds, as soon as one after this moment has a change of every island."""
            while True:
                rounds: list[list[float]] = watcher.ask("rounds")[0]
                if any(when > moment and changes == count for when, _, changes in rounds):
                    return rounds
                for k, process in processes.items():
                    if process.poll() is not None:
                        raise RuntimeError((scratch / f"{k}.log").read_text()[-3000:])
                time.sleep(1)

        for k in range(count):
            start(k)
        full_round_after(full_round_after(0)[-1][0])
        calm = time.time()
        first = calm + options.period_s
        draws, kills = random.Random(options.seed), []
        for number in range(options.kills):
            moment = first + (number + draws.random() / 3) * options.period_s
            time.sleep(max(0, moment - time.time()))
            processes[number % count].kill()
            processes[number % count].wait()
            kills.append(time.time())
            start(number % count)
            print(f"killed island {number % count}", flush=True)
        end = first + options.kills * options.period_s
        time.sleep(max(0, end - time.time()))
        rounds = full_round_after(end)
        away = [watcher.ask("back", number=n % count, after=t)[0] - t for n, t in enumerate(kills)]
    last_calm = max(when for when, *_ in rounds if when <= first)
    return rate_between(rounds, calm, last_calm), rate_between(rounds, first, end), away


def main(options: Options) -> None:
    """Measures and prints the rates."""
    try:
        with tempfile.TemporaryDirectory() as scratch:
            calm, disturbed, away = measure(options, Path(scratch))
    except NamespacesUnavailable as error:
        print(f"skipped: {error}")
        return
    print(f"accepted tokens a second: {calm:.0f} undisturbed, {disturbed:.0f} with kills")
    print(f"share of the undisturbed rate: {100 * disturbed / calm:.1f} %")
    print("seconds from a kill to the island's next accepted work:", *(f"{s:.1f}" for s in away))
    print(machine("jax"))


if __name__ == "__main__":
    main(tyro.cli(Options))
