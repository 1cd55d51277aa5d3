"""``--dry-run``: compiles a recipe's step from shapes alone, and reads its memory and traffic."""

import math
from collections import Counter
from collections.abc import Callable
from typing import Any

import jax
import optax
from flax import nnx

from jdml.models import Transformer
from jdml.plan.program import runs_of
from jdml.recipes.layout import Layout
from jdml.sharding import collectives, no_mesh, shardings, specs
from jdml.train import TrainState
from jdml.train.loop import format_bytes
from jdml.train.step_parts.frozen import Frozen

PyTree = Any


def dry_run(
    layout: Layout,
    make_model: Callable[[], Transformer],
    tx: optax.GradientTransformation,
    batch: PyTree,
    *,
    frozen: Frozen | None = None,
    local_steps: bool = False,
) -> list[str]:
    """Lines on the memory of a device and the bytes of a step; allocates no weights.

    Args:
      layout: The division.
      make_model: Creates the model; it is only traced.
      tx, frozen, local_steps: As for :func:`jdml.train.make_step`.
      batch: One batch, or its shapes.

    Raises:
      ValueError: the compiler finds that the step does not fit in a device's memory.
    """
    lowered, state = lower_step(
        layout, make_model, tx, batch, frozen=frozen, local_steps=local_steps
    )
    try:
        program = lowered.compile()
    except jax.errors.JaxRuntimeError as error:
        if "RESOURCE_EXHAUSTED" not in str(error):
            raise
        raise ValueError(
            f"The step does not fit; use --accumulate, --mesh.fsdp or --mesh.auto. The compiler "
            f"says: {str(error).splitlines()[0]}"
        ) from None
    return [_memory(program, state, frozen is not None), _traffic(program, layout)]


def lower_step(
    layout: Layout,
    make_model: Callable[[], Transformer],
    tx: optax.GradientTransformation,
    batch: PyTree,
    *,
    frozen: Frozen | None = None,
    local_steps: bool = False,
) -> tuple[jax.stages.Lowered, TrainState]:
    """The lowered step and its abstract state, for the arguments of :func:`dry_run`."""

    def placed(x: Any, sharding: Any) -> jax.ShapeDtypeStruct:
        return jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=sharding)

    with no_mesh():
        graphdef, shapes = nnx.split(nnx.eval_shape(make_model))
        where = shardings(specs(shapes, layout.mesh, layout.rules), layout.mesh)
        model = nnx.merge(graphdef, jax.tree.map(placed, shapes, where))
    training = layout.training(model, tx, frozen=frozen, local_steps=local_steps)
    state = training.made.init.abstract(training.params)
    batch = jax.tree.map(lambda x: placed(x, layout.batch_sharding), batch)
    return training.made.step.lower(state, batch), state


def _memory(program: Any, state: TrainState, has_frozen: bool) -> str:
    sizes = program.memory_analysis()
    trained, optimiser = _held(state.params), _held(state.opt_state)
    working = sizes.temp_size_in_bytes + sizes.output_size_in_bytes - sizes.alias_size_in_bytes
    given = "frozen parameters and batch" if has_frozen else "batch"
    parts = {
        "trained parameters": trained,
        "state of optimiser and method": optimiser,
        given: max(sizes.argument_size_in_bytes - trained - optimiser, 0),
        "gradients, activations and temporaries": working,
    }
    listed = "; ".join(f"{name} {format_bytes(size)}" for name, size in parts.items())
    return f"Memory of a device: {format_bytes(sum(parts.values()))} ({listed})"


def _held(tree: PyTree) -> int:
    """Bytes on one device."""
    leaves = jax.tree.leaves(tree)
    return sum(math.prod(x.sharding.shard_shape(x.shape)) * x.dtype.itemsize for x in leaves)


def _traffic(program: Any, layout: Layout) -> str:
    sent: Counter[str] = Counter()
    for one in collectives(program, layout.mesh):
        if not one.axes:
            continue
        where = "over " + " and ".join(one.axes)
        if layout.workers in one.axes:  # a method with an interval exchanges in a branch
            in_rounds = one.conditional and "stage" not in dict(one.branches)
            where = "to other workers" + " in a step that ends a round" * in_rounds
        sent[where] += round(one.sent_bytes * runs_of(one))
    listed = "; ".join(f"{format_bytes(size)} {where}" for where, size in sent.most_common())
    return f"Bytes that a device sends in a step: {listed or 'none'}"
