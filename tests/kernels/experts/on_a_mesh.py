"""Runs a layer of experts on a mesh."""

import math

import jax
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

from jdml.kernels.experts import Kernels
from jdml.sharding import make_mesh, presets, use_rules
from tests.kernels.experts.problem import gradients_of
from tests.support.sharded import assert_split, assert_work_split

RULES = presets.expert_parallel(presets.tensor())


def mesh_of(**axes):
    return make_mesh(axes, devices=jax.devices()[: math.prod(axes.values())])


def place(given, mesh, rules, workers):
    (kernels, router), x = given
    at = lambda *names: NamedSharding(mesh, rules.spec(names))  # noqa: E731
    up, down = at("experts", "embed", "mlp"), at("experts", "mlp", "embed")
    kernels = jax.device_put(kernels, Kernels(up, up, down))
    spec = P("data", "expert") if workers else rules.activations.spec(("batch", "seq", None))
    return (kernels, jax.device_put(router, at(None, None))), jax.device_put(
        x, NamedSharding(mesh, spec)
    )


def on_mesh(form, mesh, given, rules=RULES, **options):
    """The program, mapped over the workers on ``data`` as in a training step, and its results."""
    gradients = gradients_of(form, **options)

    @jax.jit
    def run(params, x):
        with use_rules(mesh, rules, hide=("data",)):
            return jax.vmap(gradients, (None, 0), spmd_axis_name="data")(params, x)

    placed = place(given, mesh, rules, workers=True)
    compiled = run.lower(*placed).compile()
    results = compiled(*placed)
    assert_split(results, *(axis for axis in mesh.shape if mesh.shape[axis] > 1))
    assert_work_split(compiled, mesh, apart=["data"])
    return compiled, results
