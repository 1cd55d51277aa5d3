"""The functions of ``jdml.sharding`` that choose shardings, and create or move arrays."""

from pathlib import Path
from typing import Any

import jax
import numpy as np
from flax import nnx

from benchmarks.interfaces.comparison import NUM_DEVICES, Comparison, Pair, make_mesh
from benchmarks.start.model import Decoder, loss_fn
from jdml import sharding

WIDTH = 64
RULES = sharding.infer_fsdp(min_size=WIDTH**2)


def make_arrays(num_arrays: int) -> dict[str, np.ndarray]:
    return {f"w{n}": np.ones((WIDTH, WIDTH), np.float32) for n in range(num_arrays)}


def shard_by_size(tree: Any, mesh: jax.sharding.Mesh) -> Any:
    """The shardings of FSDP, as one would choose them by hand."""

    def choose(x: Any) -> jax.NamedSharding:
        return jax.NamedSharding(mesh, jax.P("fsdp") if x.size >= WIDTH**2 else jax.P())

    return jax.tree.map(choose, tree)


def specs(num_arrays: int, folder: Path) -> Pair:
    mesh = make_mesh("fsdp", NUM_DEVICES)
    tree = make_arrays(num_arrays)
    return Pair(lambda: sharding.specs(tree, mesh, RULES), lambda: shard_by_size(tree, mesh))


def shard(num_arrays: int, folder: Path) -> Pair:
    mesh = make_mesh("fsdp", NUM_DEVICES)
    tree = make_arrays(num_arrays)
    return Pair(
        lambda: sharding.shard(tree, mesh, jax.P("fsdp")),
        lambda: jax.device_put(tree, jax.NamedSharding(mesh, jax.P("fsdp"))),
    )


def init(num_arrays: int, folder: Path) -> Pair:
    mesh = make_mesh("fsdp", NUM_DEVICES)

    def create() -> nnx.Module:
        rngs = nnx.Rngs(0)
        return nnx.Sequential(
            *(nnx.Linear(WIDTH, WIDTH, rngs=rngs) for _ in range(num_arrays // 2))
        )

    def create_eagerly() -> nnx.State:
        state = nnx.state(create())
        return jax.device_put(state, shard_by_size(state, mesh))

    return Pair(lambda: nnx.state(sharding.init(create, mesh, RULES)), create_eagerly)


def infer_specs(depth: int, folder: Path) -> Pair:
    mesh = make_mesh("model", NUM_DEVICES)
    graphdef, shapes = nnx.split(nnx.eval_shape(lambda: Decoder(128, depth)))
    tokens = np.ones((8, 33), np.int32)

    def loss_of(params: nnx.State, tokens: Any, key: Any = None) -> jax.Array:
        return loss_fn(nnx.merge(graphdef, params), tokens)

    return Pair(
        lambda: sharding.infer_specs(loss_of, shapes, tokens, mesh),
        lambda: jax.eval_shape(jax.grad(loss_of), shapes, tokens),
    )


COMPARISONS = [
    Comparison("sharding/specs", "`jax.tree.map`", specs, (20, 1000), "arrays"),
    Comparison("sharding/shard", "`jax.device_put`", shard, (20, 1000), "arrays"),
    Comparison("sharding/init", "eager creation", init, (4, 200), "arrays", compiles=True),
    Comparison(
        "sharding/infer_specs", "tracing `jax.grad`", infer_specs, (2, 24), "layers", compiles=True
    ),
]
