"""Fails requests of an operation on an emulated bucket, one per trial, and checks each outcome.

``failed_requests_program.py s3 resume save`` fails each request in turn, by itself
(``--lasting 0``) and with all later ones (``--lasting 1``). No client repeats such a request.
"""

import argparse
import contextlib
import gzip
import itertools
import random
import sys
import traceback
import warnings
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

import numpy as np

sys.path.insert(0, str(Path(__file__).parents[3]))

import jdml
from benchmarks.harness.emulator import emulators, stay_alone
from jdml.runtime.storage import as_path, file_system, list_files
from jdml.runtime.warning_categories import CheckpointWarning
from jdml.text import read_corpus, read_documents
from jdml.train import Checkpointer, read_metrics
from jdml.train.saving import lease
from tests.support.one_weight import make, rows, weight
from tests.support.proxy import Proxy, start_proxies


class Operation(NamedTuple):
    """What happens in one folder.

    Attributes:
      prepare: Writes what the operation finds; each trial gets a copy of that.
      run: The operation, which asserts its result.
      check: Asserts what the folder holds afterwards, given whether ``run`` has succeeded. Without
        it, the operation must leave the folder unchanged.
    """

    prepare: Callable[[str], None]
    run: Callable[[str], None]
    check: Callable[[str, bool], None] | None = None


def make_weights(seed: int) -> dict[str, np.ndarray]:
    # TensorStore keeps smaller arrays within its index.
    return {"w": np.random.default_rng(seed).normal(size=600).astype(np.float32)}


def save_steps(root: str, *steps: int) -> None:
    with Checkpointer(root) as checkpointer:
        for step in steps:
            checkpointer.save(step, make_weights(step), {"position": step})


def restore_step(root: str) -> int:
    with Checkpointer(root, read_only=True) as checkpointer:
        state, data, step = checkpointer.restore(make_weights(0), missing_ok=True)
    np.testing.assert_array_equal(state["w"], make_weights(step)["w"])
    assert data == {"position": step}
    return step


def resume() -> Operation:
    def run(root):
        assert restore_step(root) == 2

    return Operation(lambda root: save_steps(root, 1, 2), run)


def save() -> Operation:
    def run(root):
        with Checkpointer(root, keep=1) as checkpointer:
            assert checkpointer.restore(make_weights(0), missing_ok=True).step == 1
            checkpointer.save(2, make_weights(2), {"position": 2})  # This also removes step 1.

    def check(root, has_succeeded):
        assert restore_step(root) in ((2,) if has_succeeded else (1, 2))
        assert not any(name.startswith("damaged") for name in list_files(root))

    return Operation(lambda root: save_steps(root, 1), run, check)


def export() -> Operation:
    def run(root):
        assert_holds(jdml.export(make_weights(2), root), 2)

    def assert_holds(source, *seeds):
        found = jdml.load(make_weights(0), source)["w"]
        assert any(np.array_equal(found, make_weights(seed)["w"]) for seed in seeds)

    def check(root, has_succeeded):
        assert_holds(root, *([2] if has_succeeded else [1, 2]))

    return Operation(lambda root: jdml.export(make_weights(1), root), run, check)


def read_text() -> Operation:
    def prepare(root):
        (as_path(root) / "a.txt").write_text("first\n")
        (as_path(root) / "b.jsonl").write_text('{"text": "second"}\n' * 500)
        (as_path(root) / "c/d.txt.gz").write_bytes(gzip.compress(b"third\n"))

    def run(root):
        texts = [document.content.strip() for document in read_documents(root)]
        assert texts == ["first", *["second"] * 500, "third"]
        assert bytes(read_corpus(f"{root}/a.txt").tokens).strip() == b"first"

    return Operation(prepare, run)


def fit() -> Operation:
    def train(root, num_steps, value):
        trainer = make(mesh={}, console=None)
        trainer.fit(lambda _: rows(value), root, num_steps, plot=False)
        return weight(trainer)

    def run(root):
        assert train(root, 2, 0) == 2  # The first step has led to 4; a new run would stay at 0.

    def check(root, has_succeeded):
        run(root)
        assert read_metrics(f"{root}/metrics.jsonl")[0]["step"] == 1
        assert not any("damaged" in name for name in list_files(root))

    return Operation(lambda root: train(root, 1, 8), run, check)


OPERATIONS = {x.__name__: x for x in (resume, save, export, read_text, fit)}


@contextlib.contextmanager
def failing(first: int, is_lasting: bool) -> Iterator[list[str]]:
    """Fails the request with the index ``first``, and yields the list of all requests."""
    requests, counter = [], itertools.count()

    def refuse(method, url):
        index = next(counter)
        requests.append(f"{method} {url}")
        if is_lasting:
            return 403 if index >= first else None
        return 400 if index == first else None

    Proxy.refuse = refuse
    try:
        yield requests
    finally:
        Proxy.refuse = None


def is_clear(error: OSError, root: str) -> bool:
    """Checks that an error names the folder in one line, and does not blame the files."""
    blames_files = isinstance(error, FileNotFoundError) or "damaged" in str(error)
    return root in str(error) and "\n" not in str(error) and not blames_files


def run_trial(operation: Operation, root: str, first: int, is_lasting: bool) -> int:
    """Returns the number of requests; raises unless the outcome is right or a clear error."""
    before = None if operation.check else list_files(root)
    has_succeeded = False
    with failing(first, is_lasting) as requests:
        try:
            operation.run(root)
            has_succeeded = True
        except OSError as error:
            if first >= len(requests) or not is_clear(error, root):
                raise
    if operation.check:
        operation.check(root, has_succeeded)
    else:
        assert list_files(root) == before
    return len(requests)


def run_trials(root: str, operation: Operation, options: argparse.Namespace) -> int:
    """Returns the number of trials with a wrong outcome."""
    operation.prepare(root)
    numbers = itertools.count()

    def try_copy(first, is_lasting):
        if operation.check is None:
            return run_trial(operation, root, first, is_lasting)
        copy = f"{root}-{next(numbers)}"
        files, name = file_system(copy)
        files.pipe({f"{name}/{key}": content for key, content in contents.items()})
        try:
            return run_trial(operation, copy, first, is_lasting)
        finally:
            files.rm(name, recursive=True)  # the emulators slow down as they fill

    contents = {key: as_path(f"{root}/{key}").read_bytes() for key in list_files(root)}
    num_requests = try_copy(sys.maxsize, False)
    trials = list(itertools.product(range(num_requests), options.lasting))
    if options.trials:
        trials = random.Random(options.seed).sample(trials, min(options.trials, len(trials)))
    num_wrong = 0
    for first, is_lasting in trials:
        try:
            try_copy(first, bool(is_lasting))
        except Exception:
            num_wrong += 1
            print(f"{root}: request {first}, {is_lasting=}\n{traceback.format_exc(-4)}")
    print(f"{root}: {num_requests} requests, {len(trials)} trials, {num_wrong} wrong", flush=True)
    return num_wrong


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("scheme", choices=["gs", "s3"])
    parser.add_argument("operations", nargs="+", choices=list(OPERATIONS))
    parser.add_argument("--trials", type=int, help="how many to draw; by default all")
    parser.add_argument("--lasting", type=int, nargs="+", choices=[0, 1], default=[0, 1])
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args()
    stay_alone()
    with emulators():
        start_proxies()
        lease.WATCH_SECONDS = 0.0  # A failed request may leave this process's own lease behind.
        warnings.simplefilter("error", CheckpointWarning)
        roots = {name: f"{options.scheme}://bucket/{name}" for name in options.operations}
        sys.exit(any([run_trials(x, OPERATIONS[name](), options) for name, x in roots.items()]))
