"""Only the compiler says that a step fits, if the estimate does not know one of its operations."""

from types import SimpleNamespace

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.extend import core

import jdml
from benchmarks.zoo import ZOO
from jdml import plan
from jdml.compiler.costs.traced.unknown_memory import find_unknown_operation
from jdml.kernels.experts.batched import blocks_of
from jdml.rewrite import group_ragged_dots
from jdml.sharding.programs.memory import peak_bytes

SGD = optax.sgd(0.1)
W, X = np.ones(4, np.float32), np.ones((64, 4), np.float32)


def primitive(name, function):
    new = core.Primitive(name)
    new.def_abstract_eval(lambda x: x)
    jax.interpreters.mlir.register_lowering(
        new, jax.interpreters.mlir.lower_fun(function, multiple_results=False)
    )
    return new.bind


hungry = primitive("hungry", lambda x: jnp.sort(x[..., None] * jnp.arange(1024.0))[..., -1])
"""It needs a thousand times the memory of its operand."""


def loss_fn(w, x):
    return jnp.mean(w * hungry(x))


@jax.custom_vjp
def fft_in_backward(x):
    return x


fft_in_backward.defvjp(lambda x: (x, None), lambda _, x: (jnp.fft.fft(x).real,))


@pytest.mark.parametrize(
    ("function", "name"),
    [
        (lambda x: jax.lax.map(jax.checkpoint(hungry), x), "hungry"),
        (jnp.linalg.cholesky, "cholesky"),
        (lambda x: jax.pure_callback(np.sin, x, x), "pure_callback"),
        (lambda x: jax.lax.ragged_dot(x, x[None], jnp.array([4])), "ragged_dot"),
        (fft_in_backward, "fft"),
    ],
)
def test_an_operation_is_unknown_unless_it_is_listed(function, name):
    jaxpr = jax.make_jaxpr(lambda x: function(x).sum())(X[:4])
    assert find_unknown_operation(jaxpr, [True], []).startswith(f"{name} at {__file__}:")


@pytest.mark.slow
def test_ordinary_models_have_only_known_operations():
    found = {}
    for name, create in ZOO.items():
        model = create()
        jaxpr = jax.make_jaxpr(model.loss_fn)(model.shapes, model.batch, jax.random.key(0))
        found[name] = find_unknown_operation(jaxpr, [True], []).partition(" ")[0]
    assert {x for x in found.values() if x} == {"fft", "ragged_dot"}


def test_the_planner_counts_a_dense_ragged_dot_and_says_that_it_may_need_more():
    def dense(w, x, key):
        return jax.lax.ragged_dot(x, w, jnp.full(64, 1024)).sum(), {}

    def planned(loss_fn, chip):
        w, x = (jax.ShapeDtypeStruct(x, "float32") for x in ((64, 128, 128), (65536, 128)))
        return plan.make_plan(plan.LossCase(loss_fn, w, x, plan.parse_topology(chip)))

    on_gpu, on_tpu = planned(dense, "h100:1"), planned(dense, "v5e:1x1")
    grouped = planned(group_ragged_dots(dense, device=SimpleNamespace(platform="gpu")), "h100:1")
    assert "only the compiler knows the memory of the ragged_dot at" in on_gpu.note
    copies = 64 * 65536 * 128 * 4
    assert on_gpu.ranked[0].memory.total > copies > 5 * grouped.ranked[0].memory.total
    assert on_tpu.ranked[0].memory.total < grouped.ranked[0].memory.total
    seconds = [x.ranked[0].compute_seconds for x in (on_gpu, grouped)]
    assert seconds[0] / seconds[1] == pytest.approx(64 * 65536 / blocks_of(65536, 1, 64).num_places)


@pytest.mark.slow
def test_a_given_remat_is_measured_too(capsys):
    trainer = jdml.Trainer(W, loss_fn, SGD, X, mesh={"data": 1}, memory=1e9, remat="none")
    trainer.explain()
    assert "only the compiler knows the memory of the hungry at" in capsys.readouterr().out
    assert trainer._state.planned_step.loss.plan.memory.size == peak_bytes(
        trainer.lower().compile()
    )


@pytest.mark.slow
def test_a_larger_batch_is_compiled():
    """The estimate of the weights hides how fast the rest grows."""
    weights = {"w": W, "large": np.ones(2**18, np.float32)}
    trainer = jdml.Trainer(
        weights,
        lambda w, x: loss_fn(w["w"], x) + w["large"].sum(),
        SGD,
        X[:8],
        mesh={"data": 1},
        memory=3e6,
    )
    trainer.step(X[:8])
    with pytest.warns(UserWarning, match=r"float32\[512, 4\]\) needs [\d.]+ MB"):
        trainer.step(np.ones((512, 4), np.float32))
