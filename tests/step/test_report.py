"""The figures of a report are those of the compiled step, and its text repeats nothing."""

import functools
import json
import math

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jdml
from jdml.aggregate import average_params
from jdml.compiler.planning.loop.candidates import Candidate
from jdml.compiler.planning.loop.stored import StoredPlan, read_stored_plan
from jdml.compiler.step_plan import LosingCandidate, MemoryPolicy
from jdml.sharding.programs.memory import peak_bytes
from tests.step.verify.entry_points import in_both_entry_points, prepare
from tests.support.accelerators import as_accelerators

WEIGHTS = {"kernel": np.ones((256, 256), np.float32)}
WEIGHT_BYTES = WEIGHTS["kernel"].nbytes
X = np.ones((16, 256), np.float32)
ADAM = optax.adam(1e-3)


def loss_fn(weights, x):
    for _ in range(4):
        x = jnp.tanh(x @ weights["kernel"])
    return jnp.mean(x**2)


def train(weights, state, x):
    updates, state = ADAM.update(jdml.grad(loss_fn)(weights, x), state)
    return optax.apply_updates(weights, updates), state


def test_a_stored_plan_keeps_its_losers_and_may_lack_them():
    loser = LosingCandidate("data=2", {"data": 2}, True, 100, 0.5)
    plan = StoredPlan("", Candidate(MemoryPolicy()), 1.0, 1.0, losers=(loser,))
    record = json.loads(json.dumps(plan.to_record()))
    assert read_stored_plan(record) == plan
    del record["losers"]
    assert read_stored_plan(record) == plan._replace(losers=())


@pytest.mark.slow
@in_both_entry_points
@pytest.mark.parametrize("has_workers", [False, True])
def test_the_memory_has_the_shards_of_each_kind(entry_point, has_workers):
    optimizer = ADAM
    options = {"mesh": {"data": 2, "fsdp": 2}, "memory": 1e9}
    if has_workers:
        optimizer = optax.chain(ADAM, average_params("data", every=2))
        options |= {"workers": "data"} if entry_point == "jit" else {}
    report = prepare(entry_point, WEIGHTS, loss_fn, X, optimizer, **options).explain()
    by_kind = report.memory.by_kind
    assert by_kind["weights"] == WEIGHT_BYTES / 2
    assert by_kind["optimizer state"] == pytest.approx(WEIGHT_BYTES, abs=32)  # with counters
    assert by_kind["batch"] == X.nbytes / 4
    assert (report.memory.limit_bytes, report.num_examples) == (1e9, 16)
    assert (report.seconds, report.time, report.examples_per_second) == (None, None, None)


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [
        {"mesh": {"data": 2}, "memory": math.inf},
        {"mesh": {"data": 2}, "frozen": "^0"},
        {"mesh": {"stage": 2}},
    ],
    ids=["unchecked", "frozen", "pipeline"],
)
def test_the_trainers_memory_adds_up(options):
    def layered_loss(layers, x):
        return jnp.mean(functools.reduce(lambda x, w: jnp.tanh(x @ w), layers, x))

    trainer = jdml.Trainer([WEIGHTS["kernel"]] * 4, layered_loss, ADAM, X, **options)
    memory = trainer.explain().memory
    assert memory.peak_bytes == peak_bytes(trainer.lower().compile())
    assert memory.by_kind["weights"] == 4 * WEIGHT_BYTES / options["mesh"].get("stage", 1)
    assert memory.by_kind["other arguments"] < 1000  # A pipeline has its schedule's tables.
    assert (memory.limit_bytes is None) == ("memory" in options)


@pytest.mark.slow
def test_a_step_without_gradients_counts_its_cache_but_no_unused_argument():
    def decode(weights, unused, cache, x):
        cache = cache + (x @ weights["kernel"])[:, None]
        return cache, cache.sum()

    step = jdml.jit(decode, mesh={"data": 2}, donate_argnums=2)
    cache = np.ones((16, 8, 256), np.float32)
    arguments = WEIGHTS, ADAM.init(WEIGHTS), cache, X
    memory = step.explain(*arguments).memory
    assert memory.peak_bytes == peak_bytes(step.lower(*arguments).compile())
    sizes = [
        memory.by_kind[kind] for kind in ("weights", "other state", "batch", "other arguments")
    ]
    assert sizes == [WEIGHT_BYTES, cache.nbytes / 2, X.nbytes / 2, 0]


@pytest.mark.slow
@pytest.mark.parametrize("spec", [jax.P(), jax.P("data")])
def test_the_text_on_the_moments_follows_their_shardings(spec):
    mesh = jdml.make_mesh({"data": 8})
    replicated = jax.NamedSharding(mesh, jax.P())
    state = ADAM.init(WEIGHTS)
    shardings = jax.tree.map(
        lambda x: replicated.update(spec=spec) if x.ndim else replicated, state
    )
    step = jdml.jit(train, in_shardings=(replicated, shardings, None))
    report = step.explain(WEIGHTS, state, X)
    assert ("sharded like the weights" in str(report)) == (spec == jax.P())
    assert report.memory.by_kind["optimizer state"] == 2 * WEIGHT_BYTES / (8 if spec else 1)


@pytest.mark.slow
@in_both_entry_points
def test_it_lists_the_candidates_and_repeats_no_line(entry_point, capsys):
    x = jax.ShapeDtypeStruct((2**15, 256), "float32")
    with as_accelerators("h100"):
        if entry_point == "Trainer":
            explain = jdml.Trainer(WEIGHTS, loss_fn, ADAM, x, memory=2e7).explain
        else:
            step = jdml.jit(train, memory=2e7)
            explain = functools.partial(step.explain, WEIGHTS, ADAM.init(WEIGHTS), x)
        capsys.readouterr()
        report = explain()
    logged = [line.removeprefix("jdml: ") for line in capsys.readouterr().out.splitlines()]
    assert logged
    assert not set(logged) & set(report.lines)
    assert str(report).count("of memory on a device") == 1
    assert report.examples_per_second == 2**15 / report.time.seconds

    compiled = [loser for loser in report.candidates if loser.is_compiled]
    estimated = report.candidates[len(compiled) :]
    assert compiled
    assert all(f"not chosen: {loser.description}," in str(report) for loser in compiled)
    assert estimated
    assert not any(loser.is_compiled or loser.mesh == compiled[0].mesh for loser in estimated)


@pytest.mark.slow
def test_a_sampler_with_a_loop_of_unknown_length_has_no_time():
    def sample(weights, x):
        return jax.lax.while_loop(lambda x: x.sum() > 1, lambda x: x @ weights["kernel"], x)

    with as_accelerators("h100"):
        report = jdml.jit(sample, mesh={"data": 2}).explain(WEIGHTS, X)
    assert report.time.unpriced
    assert (report.seconds, report.examples_per_second) == (None, None)
