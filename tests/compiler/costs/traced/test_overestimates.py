"""The planner counts neither dead code, nor arrays that XLA fuses in a recomputed layer."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from jdml.compiler.analysis.live_code import without_dead_code
from jdml.compiler.analysis.residuals import estimate_residuals, find_largest_remat
from jdml.plan import Layout, LossCase, parse_topology
from jdml.rewrite import remat_blocks
from jdml.sharding import infer_specs
from jdml.tracing.primitives import is_checkpoint
from jdml.tracing.walk import walk_equations
from tests.support.planned_mlp import floats

PARAMS = {"body": floats(64, 64), "head": floats(64, 4096)}
BATCH = floats(32, 64)


def tower(params, x):
    hidden = jnp.tanh(x @ params["body"])
    return hidden, hidden @ params["head"]


def scanned_tower(params, x):
    return jax.lax.scan(lambda x, _: tower(params, x), x, length=2)


def case_of(loss, **options):
    return LossCase(loss, PARAMS, BATCH, parse_topology("h100:8"), **options)


@pytest.mark.parametrize(
    ("model", "depth"),
    [(tower, 1), (jax.jit(tower), 1), (scanned_tower, 2)],
    ids=["plain", "jit", "scan"],
)
def test_unread_logits_cost_nothing(model, depth):
    case = case_of(lambda params, x, key: (model(params, x)[0].mean(), {}))
    prediction = case.predict(Layout(data=8))
    assert case.blocks.logits is None
    assert prediction.flops == depth * 3 * 2 * 4 * 64 * 64
    assert prediction.memory.activations == depth * 2 * 4 * 4 * 64  # a matmul's input and result


def test_metrics_state_and_effects_are_live():
    def with_metric(params, x, key):
        hidden, logits = tower(params, x)
        return hidden.mean(), {"largest": logits.max()}

    def with_state(params, state, x, key):
        hidden, logits = tower(params, x)
        return hidden.mean(), ({}, logits.max())

    def with_print(params, x, key):
        hidden, logits = tower(params, x)
        jax.debug.print("{}", logits.max())
        return hidden.mean(), {}

    cases = case_of(with_metric), case_of(with_state, model_state=floats()), case_of(with_print)
    for case in cases:
        assert case.blocks.logits.matmul.result.shape == (32, 4096)


def test_a_weight_that_only_dead_code_reads_stays_sharded():
    def loss(params, x, key):
        return tower(params, x)[0].mean(), {}

    specs = case_of(loss)._analysis.specs({"model": 8})
    assert specs == infer_specs(loss, PARAMS, BATCH, {"model": 8})
    assert "model" in specs["head"]


def test_remat_skips_dead_layers_and_keeps_custom_derivatives():
    offset = np.arange(4, dtype=np.float32)
    double_gradient = jax.custom_vjp(lambda x: jax.nn.relu(x))
    double_gradient.defvjp(lambda x: (jax.nn.relu(x), None), lambda _, cotangent: (2 * cotangent,))

    def loss(weights, x):
        outputs = []
        for weight in weights:
            x = x + double_gradient(x @ weight + offset)
            outputs.append(x)
        return outputs[2].sum()

    arguments = [jnp.eye(4)] * 6, jnp.ones((2, 4))
    recomputing = remat_blocks(loss)
    assert sum(map(is_checkpoint, jax.make_jaxpr(recomputing)(*arguments).eqns)) == 3
    gradients = jax.jit(lambda *xs: [jax.grad(f)(*xs) for f in (recomputing, loss)])(*arguments)
    np.testing.assert_array_equal(*gradients)
    whole = jax.make_jaxpr(loss)(*arguments)
    assert set(walk_equations(without_dead_code(whole))) < set(walk_equations(whole))


@pytest.mark.parametrize(("is_gated", "num_arrays"), [(False, 4), (True, 6)])
def test_a_recomputed_layer_of_a_scan_stores_only_the_factors_of_gates(is_gated, num_arrays):
    @jax.checkpoint
    def layer(x, weight):
        hidden = x @ weight
        gate = x @ weight.T if is_gated else hidden
        return (jnp.sin(gate) * hidden) @ weight, None

    jaxpr = jax.make_jaxpr(lambda *xs: jax.lax.scan(layer, *xs))(BATCH, floats(3, 64, 64)).jaxpr
    residuals = find_largest_remat(estimate_residuals(jaxpr, jaxpr.invars[:1]))
    # The matmuls' inputs and results, and with a gate also its sine.
    assert sum(x.is_activation for x in residuals) == num_arrays
