"""Two processes whose steps run in groups; ``test_call_groups.py`` starts it.

Each check compares runs whose groups have different sizes, and runs in both processes.
"""

import io
import itertools
import os
import signal
import sys
from pathlib import Path

import numpy as np
import optax
import pytest
from rich.console import Console

from jdml import sharding, train
from jdml.aggregate import average_params, mean_gradients
from jdml.runtime import order
from jdml.train.running import call_groups

ME = sharding.initialize().process_id
FOLDER = Path(sys.argv[1])
MESH = sharding.make_mesh({"data": 2})
SGD = optax.sgd(0.1, momentum=0.9)
BATCHES = list(np.random.default_rng(ME).random((25, 2, 3), "f"))
BATCHES[17] = np.stack(BATCHES[:2], axis=1)  # another shape

call_groups.GROUP_SECONDS = call_groups.READING_SECONDS = 1e9  # so that the clock decides nothing
call_groups.MIN_TUNING_INTERVAL = 1


def loss_fn(w, x, key):
    return ((w - x) ** 2).mean(), {}


USUAL = train.make_step(loss_fn, optax.chain(mean_gradients("data"), SGD), MESH)
LOCAL = train.make_step(
    loss_fn, optax.chain(SGD, average_params("data", 6)), MESH, local_steps=True
)


def run(name, most, batches=BATCHES, num_steps=40, made=USUAL, **options):
    """The weights, the rows without their times, and the number of programs on the devices."""
    call_groups.MAX_CALLS = most + 5 * ME * (
        most > 1
    )  # the processes must agree on the smaller one
    options = {"save_every": 0, "console": Console(file=io.StringIO())} | options
    before = order.position().steps
    result = train.run(made, np.zeros(3, "f"), batches, FOLDER / name, num_steps, **options)
    rows = [row | {"seconds": None} for row in result.rows]
    return np.asarray(result.params).tobytes(), rows, order.position().steps - before


class Prefetching(itertools.chain):
    """An iterator that may be read ahead, like a loader with worker processes."""

    num_workers = 1


def saved_steps(name):
    return train.Checkpointer(FOLDER / name / "checkpoints", read_only=True).steps()


def check_groups_change_no_bit_and_no_row_but_save_votes():
    options = {"evaluate": lambda w: {"sum": float(np.sum(w))}, "eval_every": 15}
    options |= {"save_every": 27, "keep": 9}
    for name, made in {"usual": USUAL, "local": LOCAL}.items():
        *single, programs = run(f"{name} 1", 1, made=made, **options)
        *grouped, fewer = run(f"{name} 8", 8, made=made, **options)
        assert single == grouped
        assert [row["step"] for row in grouped[1] if "sum" in row] == [15, 30, 40]
        assert saved_steps(f"{name} 8") == [27, 40]
        assert name == "local" or programs - fewer >= 30


class Failing(list):
    """``BATCHES``, of which process 1 cannot read one."""

    num_workers = 1  # so that it is read ahead

    def __init__(self, unreadable):
        super().__init__(BATCHES)
        self.unreadable = unreadable

    def __iter__(self):
        for number, batch in enumerate(BATCHES):
            yield batch / np.float32(1 / (1 - ME * (number == self.unreadable)))


def check_all_save_the_steps_before_the_data_of_one_fails_and_resume_with_other_groups():
    with pytest.raises([ValueError, ZeroDivisionError][ME], match="division by zero"):
        run("failed", 8, Failing(13))
    assert saved_steps("failed") == [13]
    assert run("failed", 3)[:2] == run("whole", 1)[:2]


def check_the_data_may_fail_before_at_and_after_the_end_of_a_round():
    expected = run("undisturbed", 1, made=LOCAL)[0]
    # Batch 23 ends a round. The local steps of 20 to 22 are read together, and none starts.
    for number, num_saved in {22: 20, 23: 23, 24: 24}.items():
        with pytest.raises([ValueError, ZeroDivisionError][ME], match="division by zero"):
            run(f"failed {number}", 4, Failing(number), made=LOCAL)
        assert saved_steps(f"failed {number}") == [num_saved]
        assert run(f"failed {number}", 4, made=LOCAL)[0] == expected


def check_local_steps_are_saved_if_the_data_of_all_ends_within_a_group():
    with pytest.raises(ValueError, match="batches have ended"):
        run("ended", 8, Prefetching(BATCHES[:15]), made=LOCAL)
    assert saved_steps("ended") == [15]
    assert len(train.read_metrics(FOLDER / "ended/metrics.jsonl")) == 15


def check_local_steps_in_groups_resume_exactly_after_a_wrong_shape():
    for most in 2, 8:  # shorter than a round, and longer
        with pytest.raises(ValueError, match="differ in shape"):
            run(f"late {most}", most, [*BATCHES[:20], BATCHES[17 * ME], *BATCHES[21:]], made=LOCAL)
        assert saved_steps(f"late {most}") == [20]
        assert run(f"late {most}", most, made=LOCAL)[0] == run("right", 1, made=LOCAL)[0]


def check_a_wrong_shape_and_a_nan_are_named_at_their_steps():
    with pytest.raises(ValueError, match="differ in shape"):
        run("shape", 8, [*BATCHES[:6], BATCHES[17 * ME], *BATCHES])
    assert saved_steps("shape") == [6]
    with pytest.raises(train.NotFiniteError, match="loss of step 7 is nan"):
        run("nan", 8, [*BATCHES[:6], BATCHES[0] * [1, np.nan][ME], *BATCHES], save_every=9)
    assert saved_steps("nan") == []


def check_a_function_or_a_generator_is_not_read_ahead():
    logged = []

    def batch_at(step):
        assert len(logged) == step
        return BATCHES[0]

    for name, batches in {"function": batch_at, "generator": map(batch_at, range(12))}.items():
        logged.clear()
        run(name, 8, batches, 12, of_step=lambda step: logged.append(step) or {})


def check_each_process_has_its_own_profile_of_a_group():
    run("profiled", 8, num_steps=8, profile=3)
    own = FOLDER / "profiled/profile" / ("process_1" * ME)
    assert len(list(own.glob("plugins/profile/*/perfetto_trace.json.gz"))) == 1


def check_ctrl_c_saves_every_batch_that_was_read():
    numbers = itertools.count()

    def batches():
        for number in numbers:
            if (ME, number) == (1, 20):
                os.kill(os.getpid(), signal.SIGINT)
            yield BATCHES[0]

    _, rows, _ = run("stopped", 8, Prefetching(batches()), 10**6)
    assert saved_steps("stopped") == [len(rows)] == [next(numbers)]


for name, check in list(globals().items()):
    if name.startswith("check_"):
        check()
        print(f"passed {name}", flush=True)
