"""The prediction of a GPU step's time, for work whose times are round numbers."""

import jax
import jax.numpy as jnp
import pytest

from jdml.compiler.costs.exchange import Transfer
from jdml.compiler.costs.gpu_time import KernelWork, predict_gpu_time
from jdml.compiler.costs.roofline import roofline
from jdml.plan import Layout, LossCase, Memory, parse_topology
from tests.support.planned_mlp import floats

NODE = parse_topology("h100:8")
# One second each of matmuls, attention and other kernels.
WORK = KernelWork(700e12, 0, 500e12, 2900e9, has_experts=False, sums_gradients_in_layers=True)


@pytest.mark.parametrize(
    ("axis", "seconds", "has_experts", "waiting"),
    [
        ("fsdp", 0.4, False, 0.1),  # a layer's first weights and last gradient
        ("fsdp", 9, False, 9 * 9 / (9 + 3)),  # slow links
        ("model", 1, False, 1),
        ("fsdp", 1, True, 0.6),
        ("expert", 1, True, 0.6),
    ],
)
def test_kernels_add_up_and_hide_a_share_of_a_transfer(axis, seconds, has_experts, waiting):
    transfer = Transfer("", axis, 360e9 * seconds, hidden=axis == "fsdp", times=0)
    bound = roofline(NODE, Layout(**{axis: 8}), 0, 0, (transfer,), Memory(0, 0, 0, 0, 0))
    predicted = predict_gpu_time(bound, WORK._replace(has_experts=has_experts), NODE)
    assert predicted.seconds == pytest.approx(3 + waiting)


def scanned_loss(stack, x, key):
    x, _ = jax.lax.scan(lambda x, w: (jnp.tanh(x @ w), None), x, stack)
    return jnp.mean(x), {}


def recurrent_loss(w, x, key):
    x, _ = jax.lax.scan(lambda x, _: (jnp.tanh(x @ w), None), x, length=12)
    return jnp.mean(x), {}


@pytest.mark.parametrize(
    ("loss_fn", "shape", "chips", "has_workers", "num_calls"),
    [
        (scanned_loss, (12, 1024, 1024), "h100:8", False, 12),
        (scanned_loss, (12, 256, 256), "h100:8", False, 3),  # Four shards of 64 KiB are combined.
        (scanned_loss, (12, 1024, 1024), "h100:8", True, 1),
        (scanned_loss, (12, 1024, 1024), "v5e:2x4", False, 1),
        (recurrent_loss, (1024, 1024), "h100:8", False, 1),
    ],
)
def test_each_scanned_layer_pays_the_latency_over_data(
    loss_fn, shape, chips, has_workers, num_calls
):
    batch = floats(64, shape[-1])
    case = LossCase(loss_fn, floats(*shape), batch, parse_topology(chips), has_workers=has_workers)
    exchanges = case.predict(Layout(data=2, fsdp=4)).exchanges
    assert [x.times for x in exchanges if x.axis == "data"] == [num_calls]
