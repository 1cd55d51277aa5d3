"""Asserts that arrays and work are split, without compiling any further program.

A comparison with one device also passes if every device holds and computes everything. Give these
functions what the library has returned, not what the test has placed.
"""

import jax
import pytest

from jdml.sharding import collectives
from jdml.sharding.paths import as_pytree
from jdml.train import TrainState, TrainStep

WEIGHT_AXES = ("fsdp", "model", "expert", "stage")


def split_axes(tree):
    """The mesh axes of several devices that split any array, or sharding, of the tree."""
    found = set()
    for leaf in jax.tree.leaves(as_pytree(tree)):
        sharding = getattr(leaf, "sharding", leaf)
        if isinstance(sharding, jax.NamedSharding):
            found |= _large_axes(sharding.mesh) & set(jax.tree.leaves(tuple(sharding.spec)))
    return found


def assert_split(tree, *axes):
    """Each of the axes splits an array of the tree."""
    missing = set(axes) - split_axes(tree)
    assert not missing, f"no array is split over {sorted(missing)}"


def assert_weights_split(tree, mesh, whole_over=()):
    """Each of the mesh's ``WEIGHT_AXES`` splits an array, except those in ``whole_over``."""
    assert_split(tree, *_large_axes(mesh).intersection(WEIGHT_AXES).difference(whole_over))


def assert_work_split(compiled, mesh, apart=()):
    """The devices of each axis combine partial results; those of the axes ``apart`` need not.

    Gathers do not count, because devices that repeat each other's work gather its operands too.
    """
    assert mesh.size > 1, "the mesh has one device"
    combined = {a for x in collectives(compiled, mesh) if x.kind != "all-gather" for a in x.axes}
    missing = _large_axes(mesh) - combined - set(apart)
    assert not missing, f"no work is split over {sorted(missing)}"


def call_split(jitted, mesh, *args):
    """Calls a function of ``jax.jit`` whose work every axis must split."""
    compiled = jitted.lower(*args).compile()
    assert_work_split(compiled, mesh)
    return compiled(*args)


def assert_step_split(step, state, batch, whole_over=()):
    """Weights and work are split, for a step that has returned ``state`` for such a batch."""
    params = state.params if isinstance(state, TrainState) else state  # a pipeline's stacks
    assert_weights_split((params, step.frozen), step.mesh, whole_over)
    assert_work_split(step.lower(state, batch).compile(), step.mesh)


def assert_trainer_split(trainer, whole_over=()):
    """Weights and work are split, for a Trainer that has taken a step."""
    compiled = trainer.lower().compile()
    assert_weights_split(compiled.output_shardings, trainer.mesh, whole_over)
    assert_work_split(compiled, trainer.mesh)


def verify_split(trainer, batch, **options):
    """``trainer.verify``, which runs steps of its own; those on the Trainer's mesh are split."""
    call, checked = TrainStep.__call__, []

    def checking(step, state, batch):
        state, metrics = call(step, state, batch)
        if step.mesh == trainer.mesh:
            assert_step_split(step, state, batch)
            checked.append(step)
        return state, metrics

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(TrainStep, "__call__", checking)
        result = trainer.verify(batch, **options)
    assert checked, f"no step has run on {dict(trainer.mesh.shape)}"
    return result


def _large_axes(mesh):
    return {axis for axis, size in mesh.shape.items() if size > 1}
