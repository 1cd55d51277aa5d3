"""What two processes pass to steps, runs and evaluations; ``test_hosts.py`` starts it.

Each check runs in both processes. The last one makes them disagree, which must end the job.
"""

import contextlib
import io
import logging
import sys
from pathlib import Path
from typing import NamedTuple

import grain
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from rich.console import Console

from jdml import sharding, train
from jdml.aggregate import average_params, mean_gradients
from jdml.runtime import messages, order, vote
from jdml.runtime.exit_on_failure import DisagreementError
from jdml.sharding.multihost.batches import global_shapes
from jdml.sharding.multihost.weights import _find_differing_replicas
from jdml.train.running.settings import HookResult

ME = sharding.initialize().process_id
FOLDER = Path(sys.argv[1])
MESH = sharding.make_mesh({"data": 4})
ZERO = np.float32(0)
WHOLE = np.float32([0, 0, 4, 4, 6, 6, 20, 20])
OWN = WHOLE[4 * ME : 4 * ME + 4]
vote.host_runs_ahead = lambda: True  # as on accelerators; other tests of hosts vote as CPUs do

WARNINGS = io.StringIO()
logging.getLogger("jdml").addHandler(logging.StreamHandler(WARNINGS))


@contextlib.contextmanager
def warned(text):
    """The first process says it."""
    before = WARNINGS.getvalue().count(text)
    yield
    assert WARNINGS.getvalue().count(text) == before + (ME == 0), WARNINGS.getvalue()


def loss_fn(w, batch, key):
    """Its loss is the mean of the rows, and it tells how many there are."""
    return jnp.mean(batch) + 0 * jnp.sum(w), {"rows": jnp.float32(len(batch))}


def build(rate=0.1, **options):
    tx = optax.chain(mean_gradients("data"), optax.sgd(rate))
    return train.make_step(loss_fn, tx, MESH, **options)


MADE = build()


def run(batches, name, num_steps, made=MADE, **options):
    console = Console(file=io.StringIO(), width=500)
    result = train.run(made, ZERO, batches, FOLDER / name, num_steps, console=console, **options)
    return result, console.file.getvalue()


def losses(*args, **options):
    return [row["loss"] for row in run(*args, **options)[0].rows]


def check_a_step_takes_equal_batches_once_or_joins_different_ones():
    init_state, step = MADE
    state = init_state(ZERO)

    def seen(batch):
        nonlocal state
        state, metrics = step(state, batch)
        return float(metrics["loss"]), int(metrics["rows"])

    assert seen(WHOLE) == (7.5, 8)
    assert seen(sharding.global_batch(OWN, MESH)) == (7.5, 8)
    with pytest.raises(ValueError, match=r"earlier batches were equal.*host_batch='local'"):
        seen(OWN)
    step.placer.restart()
    with warned("different batches"):
        assert seen(OWN) == (7.5, 8)
    assert seen(np.ones(4, np.float32)) == (1, 8)
    for wrong in np.ones(4 + 4 * ME, np.float32), np.ones(4, [np.float32, np.int32][ME]):
        with pytest.raises(ValueError, match=r"differ in shape or dtype .*float32\[4\] on proc"):
            step(state, wrong)
    assert build(host_batch="local").step.place(np.ones(4)).shape == (8,)
    assert [global_shapes(x).shape for x in (WHOLE, OWN)] == [(8,), (8,)]


def check_rows_stay_whole_on_any_mesh_and_in_any_dim():
    mesh = sharding.make_mesh({"model": 2, "data": 2})  # both processes hold every row
    dims = {"x": 1, "table": None}
    step = train.make_step(loss_fn, optax.sgd(0.1), mesh, sample_dims=dims, steps_per_call=2).step
    placed = step.place({"x": np.tile(OWN, (2, 3, 1)), "table": np.ones((2, 5))})
    assert placed["x"].sharding.spec == jax.P(None, None, "data")
    expected = {"x": np.tile(WHOLE, (2, 3, 1)), "table": np.ones((2, 5))}
    np.testing.assert_equal(sharding.to_host(placed), expected)
    with pytest.raises(ValueError, match="table holds no samples, but differs"):
        step.place({"x": np.tile(OWN, (2, 3, 1)), "table": np.full((2, 5), ME)})


def check_local_steps_notice_later_that_equal_first_batches_were_chance():
    tx = optax.chain(optax.sgd(0.1), average_params("data", every=2))
    init_state, step = train.make_step(loss_fn, tx, MESH, local_steps=True)
    state, first = step(init_state(ZERO), np.ones(4, np.float32))
    _, second = step(state, OWN)
    with pytest.raises(ValueError, match="host_batch='local'"):
        step.mean_metrics([first, second])


def check_jit_step_joins_batches_and_makes_its_state_equal():
    def update(model, x, scale):
        x = sharding.constrain(x, "batch", None)  # it cannot be traced with one process's rows
        model.bias[...] += scale * x.sum()
        return x.sum()

    step = sharding.jit_step(update, MESH, sharding.Rules(batch="data"))
    model, first = (nnx.Linear(1, 2, rngs=nnx.Rngs(seed)) for seed in (ME, 0))
    with warned("kernel"):
        assert step(model, OWN[2:, None], 0.5) == 48
    np.testing.assert_array_equal(model.kernel[...], first.kernel[...])
    assert model.bias[...].addressable_data(0).tolist() == [24, 24]
    with pytest.raises(ValueError, match="scale holds no samples"):
        step(model, OWN[2:, None], float(ME))

    def look_up(x, table):
        return x.sum() + table.sum()

    with pytest.raises(ValueError, match=r"x holds no samples, but differs.*sample_dims="):
        sharding.jit_step(look_up, MESH)(OWN, np.ones(2))
    assert sharding.jit_step(look_up, MESH, sample_dims={"table": None})(OWN, np.ones(2)) == 62


def check_weights_from_different_seeds_become_equal():
    def create(key):
        w = jax.random.normal(key, (4,))
        return {"w": w, "small": w.astype(jnp.bfloat16), "key": key}

    expected = create(jax.random.key(0))
    with warned("init: the processes have different values"):
        made = sharding.init(lambda: create(jax.random.key(ME)), MESH, jax.P())
    for name in "w", "small":
        np.testing.assert_allclose(np.float32(made[name]), np.float32(expected[name]), rtol=1e-6)
    assert not _find_differing_replicas(jax.tree.leaves(made))
    mixed = jax.make_array_from_callback((2,), made["w"].sharding, lambda _: np.float32([1, -ME]))
    assert _find_differing_replicas([made["w"], mixed]) == [1]
    with warned("different values of key, params"):
        state = MADE.init(np.float32(5 + ME), key=ME)
    assert state.params.addressable_data(0) == 5
    assert not _find_differing_replicas(jax.tree.leaves(state))
    with pytest.raises(ValueError, match=r"different weights \(params: 'float32\[1\]' on"):
        MADE.init(np.ones(1 + ME, np.float32))
    with pytest.raises(ValueError, match=r"shard: .* global_batch"):
        sharding.shard(OWN, MESH, jax.P("data"))


class Pair(NamedTuple):
    x: np.ndarray


def check_an_evaluation_weighs_every_row_of_every_process_once():
    evaluate, w = train.make_evaluate(loss_fn, MESH), sharding.shard(ZERO, MESH, jax.P())
    median = train.make_evaluate(lambda w, x, key: (jnp.median(x), {}), MESH)
    rows = np.arange(17, dtype=np.float32) ** 2
    for cuts in (
        [np.split(rows, [8, 16])] * 2,
        [np.split(rows[:11], [4, 8]), np.split(rows[11:], [4])],
        [[], [rows]],
        [[rows[:8, None]], [np.tile(rows[8:, None], 2)]],  # two lengths
    ):
        assert evaluate(w, cuts[ME])["val_loss"] == pytest.approx(rows.mean())
    assert evaluate(w, [np.ones(4, np.float32), OWN])["val_loss"] == (1 + 7.5) / 2
    assert median(w, [np.split(rows[:11], [4, 8]), [rows[11:]]][ME])["val_loss"] == 64
    assert median(w, [rows[:4], rows[4:8] + 40 * ME])["val_loss"] == 12.5
    spread = train.make_evaluate(lambda w, x, key: (x.std(), {}), MESH)
    parts = iter([np.split(rows[:11], [4, 8]), [rows[11:]]][ME])
    assert spread(w, parts)["val_loss"] == pytest.approx(rows.std())

    def counting(w, batch, key):
        count = jnp.sum(batch > 0)
        return jnp.sum(batch) / count, train.with_count({}, count)

    assert train.make_evaluate(counting, MESH)(w, [OWN[ME:]])["val_loss"] == pytest.approx(54 / 5)

    predict = train.make_predict(lambda w, batch: 2 * batch.x + w, MESH)
    mine = [rows[:11], rows[11:]][ME]
    np.testing.assert_array_equal(
        predict(w, map(Pair, np.split(mine, range(4, len(mine), 4)))), 2 * mine
    )

    def failing():
        yield OWN / np.float32(1 / (1 - ME))

    with pytest.raises([ValueError, ZeroDivisionError][ME], match="division by zero"):
        evaluate(w, failing())
    with pytest.raises(ValueError, match=r"parameters are only in this one.*local_mesh"):
        evaluate(ZERO, [OWN])
    if ME == 0:  # its own devices need no other process
        assert train.make_evaluate(loss_fn, MESH.local_mesh)(ZERO, [OWN])["val_loss"] == 2


def check_batches_are_compared_while_the_devices_are_busy():
    total, rows = jax.jit(jnp.sum), MADE.step.place(OWN)
    total(rows).block_until_ready()
    # The devices of process 0 are held in an all-reduce, which process 1 joins only at the end.
    held = total(rows) if ME == 0 else None
    placed = MADE.step.place(OWN + 1)
    assert held is None or not held.is_ready()
    with pytest.raises(ValueError, match="differ in shape"):
        MADE.step.place(np.ones(4 + 4 * ME, np.float32))
    assert float(total(rows) if held is None else held) == 60
    assert float(total(placed)) == 68


def check_a_steady_step_on_a_loader_does_not_use_the_coordinator():
    numbers = []

    def between(state, number, metrics, stopping):
        numbers.append(order.position().messages)
        return HookResult(state, number)

    assert losses([OWN], "steady", 4, between=between) == [7.5] * 4
    assert numbers[1] == numbers[4]


def check_the_processes_keep_the_same_best_step():
    scores = iter([[1.0, 2.0, 3.0], [3.0, 2.0, 1.0]][ME])
    options = {
        "evaluate": lambda w: {"score": next(scores)},
        "eval_every": 1,
        "best": "score",
        "best_mode": "min",
    }
    result, said = run(lambda number: OWN, "best", 3, **options)
    assert (result.step, [row["loss"] for row in result.rows]) == (1, [7.5] * 3)
    assert said.count("each process a different score") == 1


def check_different_options_are_refused():
    with pytest.raises(DisagreementError, match="num_steps: 2 on process 0; 3 on process 1"):
        run([OWN], "options", 2 + ME)
    with pytest.raises(ValueError, match=r"different programs .*constant dense<-1\.0+e-01>"):
        run([OWN], "options", 2, build(0.1 + ME))
    alone = sharding.make_mesh({"data": 1}, devices=jax.devices()[:1])
    with pytest.raises(ValueError, match="no device of some of the 2 processes"):
        run([OWN], "options", 2, train.make_step(loss_fn, optax.sgd(0.1), alone))


class Reader:
    """An iterator whose state differs between the processes."""

    position = 100 * ME

    def __next__(self):
        self.position += 1
        return np.full(2, self.position, np.float32)

    def state(self):
        return {"position": self.position}

    def restore(self, state):
        self.position = state["position"]


def check_each_process_resumes_its_own_shard_and_all_save_when_one_fails():
    rows = grain.MapDataset.source(np.arange(31, dtype=np.float32))
    mine = rows[ME::2].batch(4)  # process 0 has four whole batches, process 1 a short one
    with pytest.raises([ValueError, ZeroDivisionError][ME], match="division by zero"):
        run(mine, "sharded", 2, evaluate=lambda w: {"score": 1 / (1 - ME)})
    with pytest.raises(ValueError, match="batches have ended"):
        run(mine, "sharded", 5)
    assert losses(mine, "sharded", 4) == pytest.approx([3.5, 11.5, 19.5, 27])
    assert [losses(Reader(), "reader", steps) for steps in (1, 2)] == [[51], [51, 52]]


def check_a_run_of_one_process_goes_on_if_all_read_the_same():
    rows = grain.MapDataset.source(np.arange(64, dtype=np.float32))
    with pytest.raises(ValueError, match="repeats the 1 batches"):
        run(rows[ME::2].batch(4), "from one", 2)
    assert losses(rows.batch(8), "from one", 2) == [3.5, 11.5]


def check_a_resume_compares_the_size_of_the_global_batch():
    assert "before the resume" not in run(lambda number: WHOLE, "function", 1)[1]
    assert "before the resume" not in run(lambda number: OWN, "function", 2)[1]
    assert "has 16 examples, but had 8 before" in run(lambda number: WHOLE + ME, "function", 3)[1]


for name, check in list(globals().items()):
    if name.startswith("check_"):
        check()
        print(f"passed {name}", flush=True)

# Process 1 has one batch fewer, and goes on to save, while process 0 waits for it in a step.
vote.host_runs_ahead = lambda: False
state = MADE.init(ZERO)
for _ in range(2 - ME):
    state, _ = jax.block_until_ready(MADE.step(state, OWN))
messages.all_gather(None, "a checkpoint")
