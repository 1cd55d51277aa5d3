"""Samplers on a training state, beside ``jax.jit``, by the estimated time; nothing runs.

    python -m benchmarks.sampling
    python -m benchmarks.sampling --programs generate --num-gpus 16

The weights are in float32, with their largest dim sharded over ``fsdp``. Each sampler is compiled
for H100s, which needs JAX's CUDA plugin (``make install-gpu``) but no GPU.

- jdml has ``precision="bfloat16"`` and no other option. Its time includes a copy of the weights if
  each call makes one.
- ``jax.jit`` gets bfloat16 weights for free, with the same shardings, and a sharded batch.
- By hand, these weights are also replicated or tensor parallel, whichever is faster.
"""

import sys
from collections.abc import Callable

import jax
import tyro
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P
from rich.console import Console
from rich.table import Table

import jdml
from benchmarks.harness.machine import console_of_tables, machine
from benchmarks.sampling.programs import PROGRAMS, Program, Weights
from jdml.compiler.costs.schedule.estimate import estimate_step_time
from jdml.compiler.costs.schedule.step_time import format_time
from jdml.sharding import WITHOUT_GPUS, compiling_without_gpus, gpu_devices, make_mesh

_NODE_SIZE = 8
_MIN_SHARDED_SIZE = 2**18
_MODEL_DIMS = dict.fromkeys(["query", "key", "value", "gate", "up", "head"], -1)
_MODEL_DIMS |= dict.fromkeys(["output", "down", "embedding"], -2)

ChooseSpec = Callable[[str, jax.ShapeDtypeStruct], P]


def shard_dim(ndim: int, dim: int, axis: str) -> P:
    return P(*(axis if index == dim % ndim else None for index in range(ndim)))


def choose_fsdp_spec(name: str, weight: jax.ShapeDtypeStruct) -> P:
    largest = weight.shape.index(max(weight.shape))
    return shard_dim(weight.ndim, largest, "fsdp") if weight.size >= _MIN_SHARDED_SIZE else P()


def choose_model_spec(name: str, weight: jax.ShapeDtypeStruct) -> P:
    return shard_dim(weight.ndim, _MODEL_DIMS[name], "model") if name in _MODEL_DIMS else P()


def place_weights(weights: Weights, mesh: Mesh, choose_spec: ChooseSpec, dtype: str) -> Weights:
    def place(path: jax.tree_util.KeyPath, weight: jax.ShapeDtypeStruct) -> jax.ShapeDtypeStruct:
        spec = choose_spec(jax.tree_util.keystr(path[-1:], simple=True), weight)
        return weight.update(dtype=dtype, sharding=NamedSharding(mesh, spec))

    return jax.tree.map_with_path(place, weights)


def time_plain(program: Program, mesh: Mesh, choose_spec: ChooseSpec) -> float:
    """Returns the time under ``jax.jit``, with a cache sharded over its examples and its heads."""

    def place(array: jax.ShapeDtypeStruct) -> jax.ShapeDtypeStruct:
        dim = 1 if array.ndim == 5 else 0
        num_shards = mesh.shape["fsdp"]
        examples = "fsdp" if array.ndim and array.shape[dim] % num_shards == 0 else None
        spec = P(None, examples, None, "model") if dim else P(*[examples][: array.ndim])
        return array.update(sharding=NamedSharding(mesh, spec))

    weights = place_weights(program.weights, mesh, choose_spec, "bfloat16")
    step = jax.jit(program.function, donate_argnums=program.donated)
    compiled = step.lower(weights, *jax.tree.map(place, program.arguments)).compile(WITHOUT_GPUS)
    return estimate_step_time(compiled.as_text(), f"h100:{mesh.size}").seconds


def compare(program: Program, num_gpus: int, plans: bool = False) -> tuple[float, float, float]:
    """Returns the estimated seconds of jdml, of ``jax.jit``, and of the best layout by hand."""
    devices = gpu_devices("h100", num_gpus)
    mesh = make_mesh({"fsdp": num_gpus, "model": 1}, devices=devices)
    parallel = make_mesh({"fsdp": -1, "model": min(num_gpus, _NODE_SIZE)}, devices=devices)
    with compiling_without_gpus():
        plain = time_plain(program, mesh, choose_fsdp_spec)
        by_hand = min(time_plain(program, own, choose_model_spec) for own in (mesh, parallel))
    step = jdml.jit(
        program.function,
        precision="bfloat16",
        donate_argnums=program.donated,
        console=Console(quiet=True),
    )
    weights = place_weights(program.weights, mesh, choose_fsdp_spec, "float32")
    report = step.explain(weights, *program.arguments)
    if plans:
        print(*report.lines, sep="\n")
    assert report.seconds is not None
    return report.seconds, plain, by_hand


def main(
    programs: tuple[str, ...] = tuple(PROGRAMS), num_gpus: int = 8, plans: bool = False
) -> None:
    """Prints the estimated time of one call of each sampler.

    Args:
      programs: Names from ``programs.py``.
      num_gpus: The number of H100s.
      plans: Whether to print what jdml chooses.
    """
    if unknown := sorted(set(programs) - set(PROGRAMS)):
        sys.exit(f"--programs: got {', '.join(unknown)}; expected some of {', '.join(PROGRAMS)}")
    table = Table("program", "jdml", "jax.jit", "by hand")
    for name in programs:
        table.add_row(name, *map(format_time, compare(PROGRAMS[name](), num_gpus, plans)))
    console_of_tables().print(table, machine("jax"))


if __name__ == "__main__":
    jax.config.update("jax_platforms", "cpu")
    tyro.cli(main)
