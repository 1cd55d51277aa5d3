"""What processes exchange at the end of a round; ``test_round_ends.py`` starts it.

Each check runs in all processes. Four processes are two workers with two hosts each.
"""

import contextlib
import itertools
import sys
import threading
from pathlib import Path
from unittest import mock

import jax
import numpy as np
import optax
import pytest

import jdml
from jdml import aggregate, train
from jdml.runtime import messages, order, vote
from jdml.train.monitor import progress, step_logger
from jdml.train.running import call_groups, loop, save_clock
from jdml.train.running.live_state import LiveState
from jdml.train.running.round_attachment import RoundAttachment
from jdml.train.step.local_metrics import LocalMetrics

ME, NUM_PROCESSES = jdml.initialize()
FOLDERS = (Path(sys.argv[1], str(number)) for number in itertools.count())
SGD, EVERY, NUM_STEPS = optax.sgd(0.1, momentum=0.9), 12, 65
START = {"w": np.zeros(4, np.float32)}
BATCHES = list(np.random.default_rng(ME).random((NUM_STEPS, 2, 4), "f"))

call_groups.GROUP_SECONDS = call_groups.READING_SECONDS = 1e9  # so that the clock decides nothing
call_groups.MAX_CALLS = 5
step_logger.MAX_ATTACHED_SECONDS = 1e9
progress.MIN_LINE_SECONDS = 0
save_clock.monotonic = lambda: 0.0


def loss_fn(w, x):
    return ((w["w"] - x) ** 2).mean(), {"largest": x.max(), "row": x[0]}


def trainer_of(optimizer):
    options = {"mesh": {"data": 2}}
    if NUM_PROCESSES > 2:
        options = {"mesh": {"data": 2, "fsdp": 2}, "specs": jax.P("fsdp")}
    return jdml.Trainer(START, loss_fn, optimizer, BATCHES[0], **options)


LOCAL = trainer_of(optax.chain(SGD, aggregate.average_params("data", EVERY)))
ADMM = trainer_of(aggregate.consensus_admm(SGD, "data", every=EVERY))


def fit(trainer, batches, folder=None, **options):
    """Returns the rows without their times."""
    trainer.load(START)
    result = trainer.fit(batches, folder or next(FOLDERS), NUM_STEPS, plot=False, **options)
    return [row | {"seconds": None} for row in result.rows]


@contextlib.contextmanager
def recording(trainer):
    """Yields a list of ``(completed steps, what)`` for all that the main thread waits for."""
    events = []

    def recorded(what, function):
        def call(*args):
            if threading.current_thread() is threading.main_thread():
                events.append((trainer.step_number, what))
            return function(*args)

        return call

    client = mock.Mock(wraps=messages.coordinator())
    for name in "key_value_set_bytes", "blocking_key_value_get_bytes":
        setattr(client, name, recorded("request", getattr(messages.coordinator(), name)))
    with (
        mock.patch.object(messages, "coordinator", return_value=client),
        mock.patch.object(order, "count_message", recorded("message", order.count_message)),
        mock.patch.object(order, "count_step", recorded("vote", order.count_step)),
        mock.patch.object(
            LocalMetrics, "gather_means", recorded("metrics", LocalMetrics.gather_means)
        ),
    ):
        yield events


def waits_in_rounds(trainer, batches):
    """Returns the rows, and the events after the first round and before the last step."""
    # A checkpoint is almost due, so the clock is checked after every round.
    almost_due = mock.patch.object(save_clock.SaveClock, "elapsed_fraction", return_value=0.99)
    with almost_due, recording(trainer) as events:
        rows = fit(trainer, batches)
    # Among more than two processes, a message takes requests to the coordinator.
    kinds = {"message", "vote", "metrics"} | ({"request"} if NUM_PROCESSES == 2 else set())
    return rows, [x for x in events if EVERY < x[0] < NUM_STEPS and x[1] in kinds]


def check_a_round_has_one_message_and_the_log_of_separate_ones():
    for trainer in LOCAL, ADMM:
        rows, events = waits_in_rounds(trainer, BATCHES.__getitem__)
        assert events == [(step, "message") for step in (23, 35, 47, 59)], events
        assert [row["step"] for row in rows] == [*range(1, NUM_STEPS + 1)]
        with mock.patch.object(loop, "MAX_ON_COORDINATOR", 1):  # as in a large job
            expected, events = waits_in_rounds(trainer, BATCHES.__getitem__)
        assert {(23, "vote"), (24, "metrics"), (24, "message")} <= set(events), events
        assert rows == expected
    own = np.array([x[0] for x in BATCHES])
    first_rows = np.array(messages.all_gather(own))[:: NUM_PROCESSES // 2]
    np.testing.assert_allclose([row["row"] for row in rows], first_rows.mean(0), rtol=1e-6)


def check_the_message_travels_during_the_last_group_and_carries_its_size():
    awaited, at_messages = [0], []
    wait, write = LiveState.wait_on_cpus, RoundAttachment.write

    def recorded_wait(live, *args, **options):
        awaited.append(live.number)
        wait(live, *args, **options)

    def recorded_write(attachment):
        at_messages.append(awaited[-1])
        return write(attachment)

    with (
        mock.patch.object(LiveState, "wait_on_cpus", recorded_wait),
        mock.patch.object(RoundAttachment, "write", recorded_write),
    ):
        rows, events = waits_in_rounds(LOCAL, BATCHES)
    assert events == [(step, "message") for step in (23, 35, 47, 59)], events
    # The host has not waited for the four steps before a message, once it knows the group size.
    assert at_messages[-4:-1] == [31, 43, 55], at_messages
    expected = fit(LOCAL, BATCHES.__getitem__)
    assert [row | {"epoch": 0} for row in rows] == [row | {"epoch": 0} for row in expected]


def check_a_host_that_runs_ahead_has_one_message():
    expected = fit(LOCAL, BATCHES.__getitem__)
    with (
        mock.patch.object(vote, "host_runs_ahead", return_value=True),
        mock.patch.object(loop, "platform", return_value="gpu"),
    ):
        rows, events = waits_in_rounds(LOCAL, BATCHES.__getitem__)
    assert (rows, [what for _, what in events]) == (expected, ["message"] * 4), events


def check_large_metrics_and_a_long_round_of_one_process_are_gathered_at_its_end():
    expected = fit(LOCAL, BATCHES.__getitem__)
    for limit, value in {"MAX_ATTACHED_BYTES": 100, "MAX_ATTACHED_SECONDS": 1e9 * ME}.items():
        with mock.patch.object(step_logger, limit, value):
            rows, events = waits_in_rounds(LOCAL, BATCHES.__getitem__)
        assert (rows, events[:2]) == (expected, [(23, "message"), (24, "metrics")]), events


def check_all_save_a_whole_round_and_its_rows_by_the_first_clock():
    folder, now, logged = next(FOLDERS), [0.0], {}

    def batch_at(step):
        now[0] = 1e-3 + (1.7 * step if ME == 0 else 0)  # the first minute ends in step 36
        if ME == 0:
            logged[step] = len(train.read_metrics(folder / "metrics.jsonl"))
        return BATCHES[step]

    with mock.patch.object(save_clock, "monotonic", side_effect=lambda: now[0]):
        fit(LOCAL, batch_at, folder, keep=9)
    assert train.Checkpointer(folder / "checkpoints", read_only=True).steps() == [48, NUM_STEPS]
    assert ME or [logged[step] for step in (23, 24, 36, 48, 60)] == [11, 23, 35, 48, 59], logged


def check_a_nan_in_the_step_that_exchanges_is_named_and_not_saved():
    def batch_at(step):
        return BATCHES[step] * np.float32(np.nan if (ME, step) == (1, 23) else 1)

    folder = next(FOLDERS)
    with pytest.raises(train.NotFiniteError, match="loss of step 24 is nan"):
        fit(LOCAL, batch_at, folder, save_every=20)
    assert train.Checkpointer(folder / "checkpoints", read_only=True).steps() == [20]
    assert ME or train.read_metrics(folder / "metrics.jsonl")[-1]["step"] == 24


def check_any_message_may_follow_an_expected_one():
    messages.expect_all_gather()
    assert messages.run_on_rank0(lambda: "first") == "first"
    if ME == 1:
        messages.expect_all_gather()
    assert messages.all_gather((ME,)) == [[rank] for rank in range(NUM_PROCESSES)]
    messages.expect_all_gather()  # none follows, and the process must still exit


for name, check in list(globals().items()):
    if name.startswith("check_"):
        check()
        print(f"passed {name}", flush=True)
