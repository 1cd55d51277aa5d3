"""``Trainer(remat=...)`` recomputes as few blocks as fit."""

import logging
import types

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from rich.console import Console

import jdml
from jdml.compiler.costs.traced.case import TracedRun
from jdml.compiler.planning.loop.baseline import Baseline
from jdml.compiler.step_plan import MemoryPolicy
from jdml.plan import Memory
from jdml.sharding.programs.memory import peak_bytes

LAYERS, WIDTH, ROWS = 8, 16, 2048
BATCH = np.random.default_rng(0).standard_normal((ROWS, WIDTH), np.float32)


def create():
    shapes = (WIDTH, 8 * WIDTH), (8 * WIDTH, WIDTH)
    normal = np.random.default_rng(1).standard_normal
    return [[normal(shape, np.float32) / shape[0] for shape in shapes] for _ in range(LAYERS)]


def loss_fn(params, x):
    for up, down in params:
        x = x + jnp.tanh(x @ up) @ down
    return jnp.mean(x**2)


def make(mesh=(("data", 2),), **options):
    options |= {"mesh": mesh and dict(mesh), "accumulate": 1, "console": Console(quiet=True)}
    return jdml.Trainer(create(), loss_fn, optax.sgd(0.1), BATCH, **options)


def plan_of(trainer):
    return trainer._state.planned_step.loss.plan


def recomputed(trainer):
    return round(LAYERS * plan_of(trainer).remat.fraction)


def peak(trainer):
    return peak_bytes(trainer.lower().compile())


@pytest.fixture
def compilations(caplog):
    """A function that counts the steps that have been compiled, or loaded from the cache."""
    with jax.log_compiles(), caplog.at_level(logging.WARNING):
        yield lambda: sum("XLA compilation of jit(step)" in x.message for x in caplog.records)


@pytest.fixture(scope="module")
def plain():
    return make(remat="none")


def test_a_model_that_obviously_fits_is_not_rewritten_and_compiles_once(compilations):
    trainer = make()
    assert recomputed(trainer) == 0
    trainer.step(BATCH)
    assert compilations() == 1


def test_it_recomputes_what_the_memory_needs_and_takes_the_same_steps(plain, compilations):
    memory = 0.7 * peak(plain)
    before, trainer = compilations(), make(memory=memory)
    losses = [trainer.step(BATCH)["loss"] for _ in range(2)]
    assert compilations() - before in (1, 2)
    assert 0 < recomputed(trainer) < LAYERS
    of_one_block = 4 * (ROWS // 2) * 8 * WIDTH
    assert memory - 1.2 * of_one_block < peak(trainer) <= memory
    np.testing.assert_allclose(losses, [plain.step(BATCH)["loss"] for _ in range(2)], rtol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize(("factor", "share"), [(0.3, 0.7), (2.0, 0.7), (2.0, 1.02)])
def test_the_compiler_corrects_a_wrong_estimate(plain, monkeypatch, factor, share):
    estimate = TracedRun.memory_by_fraction

    def wrong(self, layout):
        return {
            fraction: Memory(0, 0, 0, factor * x.activations, factor * x.temporaries)
            for fraction, x in estimate(self, layout).items()
        }

    monkeypatch.setattr(TracedRun, "memory_by_fraction", wrong)
    trainer = make(memory=share * peak(plain))
    assert peak(trainer) <= share * peak(plain)
    assert (recomputed(trainer) == 0) == (share > 1)


def gated(params, x):
    """A scan whose layers keep much more than the results of their matmuls."""

    def layer(x, weight):
        hidden = x @ weight
        return x + (jax.nn.gelu(hidden) * jnp.sin(hidden)) @ weight.T, None

    return jnp.mean(jax.lax.scan(layer, x, params)[0] ** 2)


@pytest.mark.parametrize(
    ("width", "memory", "whole", "others"),
    [
        (128, 20e6, [0], "dots"),
        (256, 24e6, range(1, 8), "dots"),
        (8, 1e6, [8], "none"),  # these matmuls cost less than to keep them
    ],
)
def test_a_scan_keeps_its_matmuls_where_that_fits_and_pays(
    width, memory, whole, others, compilations
):
    normal = np.random.default_rng(0).standard_normal
    params, x = normal((8, width, width), "f") / width, normal((ROWS, width), "f")
    options = {"mesh": {"fsdp": 2}, "accumulate": 1, "console": Console(quiet=True)}
    trainer = jdml.Trainer(params, gated, optax.sgd(1.0), x, memory=memory, **options)
    trainer.step(x)
    assert recomputed(trainer) in whole
    assert plan_of(trainer).remat.others == others
    assert compilations() <= (2 if len(whole) > 1 else 1)
    assert peak(trainer) <= memory
    gradient = jax.jit(jax.grad(gated))(params, x)
    np.testing.assert_allclose(params - trainer.model, gradient, atol=1e-4 * abs(gradient).max())


def test_full_recomputes_every_layer():
    assert recomputed(make(remat="full")) == LAYERS


def test_the_mesh_is_planned_with_recomputation():
    with pytest.raises(
        ValueError, match=r"remat='auto', which recomputes \d of the model's 8 segments"
    ):
        # Without constraints no pipeline is planned, whose micro-batches would fit.
        make(mesh=None, memory=1e6, remat="none", constrain_activations=False)
    assert make(mesh=None, memory=1e6).mesh.size == 8


@pytest.mark.slow
def test_if_nothing_fits_the_message_names_arrays_lines_and_remedies():
    with pytest.raises(ValueError, match="with all layers recomputed") as info:
        make(memory=1e6).step(BATCH)
    line = loss_fn.__code__.co_firstlineno + 2
    assert f"float32[{ROWS}, {8 * WIDTH}] at test_remat.py:{line}" in str(info.value)
    assert "accumulate=" in str(info.value)
    assert "memory=" not in str(info.value)  # it was given


@pytest.mark.parametrize(
    ("options", "words"), [({"remat": True}, "one of"), ({"memory": 80}, "bytes of one device")]
)
def test_mistakes_are_named(options, words):
    with pytest.raises(ValueError, match=words):
        make(**options)


def test_a_rewritten_step_does_not_trace_the_optimizer_again():
    sgd, traces = optax.sgd(0.1), []

    def update(*arguments):
        traces.append(1)
        return sgd.update(*arguments)

    optimizer = optax.GradientTransformation(sgd.init, update)
    options = {"mesh": {"data": 2}, "remat": "full", "console": Console(quiet=True)}
    trainer = jdml.Trainer(create(), loss_fn, optimizer, BATCH, **options)
    traces.clear()
    trainer.lower()
    assert len(traces) == 1  # that of the step itself


def test_without_recomputation_the_estimate_has_activations_and_gradients_at_once(monkeypatch):
    def memory_by_fraction(case, layout):
        return {
            x: types.SimpleNamespace(activations=(1 - x) * 20e6, temporaries=0)
            for x in case.blocks.remat_fractions
        }

    monkeypatch.setattr(TracedRun, "memory_by_fraction", memory_by_fraction)
    monkeypatch.setattr("jdml.compiler.costs.traced.activations.ActivationMemory.head_bytes", 0)
    shapes = [jax.ShapeDtypeStruct(x, "float32") for x in [(WIDTH, 7812), (7812, WIDTH)]]  # 1 MB
    trainer = jdml.Trainer(
        [shapes] * LAYERS, loss_fn, optax.sgd(0.1), BATCH, mesh={}, memory=1e9, accumulate=1
    )
    # The weights, the activations and the gradients; a layer is 64 bytes short of 1 MB.
    layout = trainer._state.planner.example.layout
    (loss,) = layout.losses
    exact_bytes = layout.state_bytes, loss.count_gradient_bytes(trainer.mesh)
    baseline = Baseline(None, trainer.mesh, loss.task, loss.plan, loss.costs, exact_bytes)
    estimate = baseline.estimate(MemoryPolicy())
    assert estimate.peak_bytes == pytest.approx(8e6 + 20e6 + 8e6, rel=1e-4)
