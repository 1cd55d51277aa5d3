"""The steps that a user gets from ``jax.jit`` with replicated state and one sharded input dim.

``plain`` shards dim 0 of each array of the batch that the devices divide. ``dim 0`` shards it in
all arrays, which XLA pads. ``dim 1``, ``dim 2`` and so on shard the examples over as many devices
as divide them, and that position dim over the others.
"""

import hashlib
import json
import math
import sys
from collections.abc import Callable
from pathlib import Path

import jax
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

from benchmarks.plain.__main__ import NUM_GPUS, Figures, get_state, lower_plain, make_step, measure
from benchmarks.planning.drawn.programs import Program
from benchmarks.zoo import Model
from jdml._typing import PyTree
from jdml.sharding import WITHOUT_GPUS, gpu_devices, make_mesh
from jdml.sharding.programs.gpus import FAST_COMPILE_OPTIONS


def find_best_peer(program: Program, gigabytes: float, file: Path) -> tuple[str, Figures] | None:
    """Returns the fastest peer that needs at most ``gigabytes``, or None if there is none.

    ``file`` keeps the figures of all peers, by the version of JAX and a hash of the program.
    """
    stored = json.loads(file.read_text("utf-8")) if file.exists() else {}
    key = f"jax {jax.__version__}, {_hash_program(program.model)}"
    if key not in stored:
        stored[key] = _measure_peers(program, gigabytes)
        file.parent.mkdir(parents=True, exist_ok=True)
        unfinished = file.with_suffix(".partial")
        unfinished.write_text(json.dumps(stored, indent=1) + "\n", "utf-8")
        unfinished.replace(file)
    fitting = []
    for name, values in stored[key].items():
        figures = Figures(*values)
        if figures.gigabytes <= gigabytes:
            fitting.append((name, figures))
    return min(fitting, key=lambda peer: peer[1].milliseconds, default=None)


def _hash_program(model: Model) -> str:
    text = jax.jit(model.loss_fn).lower(model.shapes, model.batch, None).as_text()
    return hashlib.sha256(text.encode()).hexdigest()[:16]


def _measure_peers(program: Program, gigabytes: float) -> dict[str, Figures]:
    model = program.model
    peers: dict[str, Figures] = {}

    def add(name: str, lower: Callable[..., jax.stages.Lowered], *arguments: int) -> None:
        try:
            peers[name] = measure(lower(model, *arguments))
        except jax.errors.JaxRuntimeError as error:
            print(f"XLA cannot compile the peer '{name}': {str(error)[:200]}", file=sys.stderr)

    add("plain", lower_plain)
    num_examples = model.batch["inputs"].shape[0]
    is_even = all(array.shape[0] % NUM_GPUS == 0 for array in model.batch.values())
    if is_even and "plain" in peers and peers["plain"].gigabytes <= gigabytes:
        return peers
    if not is_even and num_examples > 1:
        add("dim 0", _lower_sharded, NUM_GPUS, 0)
    # An even batch would leave no devices for the positions, so these get all of them.
    data_size = 1 if is_even else math.gcd(num_examples, NUM_GPUS)
    for dim in program.position_dims:
        add(f"dim {dim}", _lower_sharded, data_size, dim)
    return peers


def _lower_sharded(model: Model, data_size: int, dim: int) -> jax.stages.Lowered:
    """Shards dim 0 of the batch over ``data_size`` devices, and ``dim`` over the others."""
    sizes = {"data": data_size, "seq": NUM_GPUS // data_size}
    mesh = make_mesh(sizes, devices=gpu_devices("h100", NUM_GPUS))
    replicated = NamedSharding(mesh, P())
    constraints = {}
    arrivals = {}
    for name, array in model.batch.items():
        axes: list[str | None] = ["data", *[None] * (array.ndim - 1)]
        if 0 < dim < array.ndim:
            axes[dim] = "seq"
        constraints[name] = NamedSharding(mesh, P(*axes))
        # Only a constraint may shard unevenly, so such a dim arrives whole.
        for index, axis in enumerate(axes):
            if axis and array.shape[index] % sizes[axis]:
                axes[index] = None
        arrivals[name] = NamedSharding(mesh, P(*axes))
    step = make_step(model, jax.value_and_grad)

    def sharded_step(state: PyTree, batch: PyTree) -> PyTree:
        return step(state, jax.lax.with_sharding_constraint(batch, constraints))

    jitted = jax.jit(
        sharded_step,
        in_shardings=(replicated, arrivals),
        out_shardings=replicated,
        donate_argnums=0,
        compiler_options=WITHOUT_GPUS | FAST_COMPILE_OPTIONS,
    )
    return jitted.lower(get_state(model), model.batch)
