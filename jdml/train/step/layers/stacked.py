"""A second form of the training state, in which a pipeline's layers stay on their stages.

In its usual form the state has the model's own tree, and a step first sends each layer of a Python
loop to its stage (``jdml.partition.pipeline.stacked_weights``). A training loop converts the state once
instead, and converts it back for whatever reads it: a checkpoint, an evaluation, the user.
"""

import collections
import dataclasses
import functools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
from jax.sharding import NamedSharding

from jdml._typing import PyTree
from jdml.partition.pipeline.stacked_weights import StackedWeight
from jdml.partition.pipeline.staged_loss import StagedLoss
from jdml.sharding.paths import leaves_with_paths
from jdml.train.state import TrainState
from jdml.train.step.layers.stack_interpreter import LayerSlice, StackInterpreter
from jdml.train.step.program import StepProgram


class StackedState(NamedTuple):
    """A training state that only its step can read; see ``TrainStep.stacked``.

    Attributes:
      rest: The state, with None for the leaves that are in stacks.
      stacks: The stacks of parameters, and of the leaves that mirror them, such as moments.
    """

    rest: TrainState
    stacks: list[jax.Array]


AnyState = TrainState | StackedState


def get_unstacked_part(state: AnyState) -> TrainState:
    """The state, as far as it has its usual form."""
    return state.rest if isinstance(state, StackedState) else state


class _StackGroup(NamedTuple):
    """A stack, and the positions of its layers among the leaves of the state."""

    stack: StackedWeight
    positions: list[int]


class StateStacker:
    """Converts states and steps between the two forms.

    Args:
      abstract: The shapes and shardings of the state.
      stacks: The parameters that the loss stacks.

    Attributes:
      kept: Those stacks that stay stacked. In the others, a weight occurs twice or is frozen, or
        the layers have different optimizers.
    """

    def __init__(self, abstract: TrainState, stacks: Sequence[StackedWeight]) -> None:
        self._leaves, self._structure = jax.tree.flatten(abstract)
        uses = collections.Counter(path for stack in stacks for path in stack.paths)
        mirrors = _find_mirroring_leaves(abstract)
        self.persistent_stacks: set[StackedWeight] = set()
        self._groups: list[_StackGroup] = []
        for stack in stacks:
            found = [mirrors.get(path, {}) for path in stack.paths]
            kinds = [{name: self._leaves[i] for name, i in x.items()} for x in found]
            if all(uses[x] == 1 for x in stack.paths) and all(x and x == kinds[0] for x in kinds):
                self.persistent_stacks.add(stack)
                for name, leaf in kinds[0].items():
                    own = dataclasses.replace(stack, unstacked_spec=leaf.sharding.spec, paths=())
                    self._groups.append(_StackGroup(own, [x[name] for x in found]))
        self._in_stacks = {i for group in self._groups for i in group.positions}

    def stack(self, state: TrainState) -> StackedState:
        """Converts arrays or shapes. Arrays are deleted, so that only one stack exists twice."""

        def join(stack: StackedWeight, layers: list[Any]) -> Any:
            sharding = NamedSharding(stack.mesh, stack.spec)
            if isinstance(layers[0], jax.ShapeDtypeStruct):
                shape = (*stack.leading_shape, *layers[0].shape)
                return jax.ShapeDtypeStruct(shape, layers[0].dtype, sharding=sharding)
            return _convert_and_delete(_jit_conversion(StackedWeight.join, sharding), stack, layers)

        return self._join_leaves(jax.tree.leaves(state), join)

    def unstack(self, state: StackedState) -> TrainState:
        """The inverse of :meth:`stack`, which also deletes what it has converted."""

        def split(stack: StackedWeight, array: jax.Array) -> list[jax.Array]:
            sharding = NamedSharding(stack.mesh, stack.unstacked_spec)
            return _convert_and_delete(
                _jit_conversion(StackedWeight.split, sharding), stack, [array]
            )

        return jax.tree.unflatten(self._structure, self._split_stacks(state, split))

    def stacked_step(self, step: Callable[..., tuple[TrainState, Any]]) -> Callable[..., Any]:
        """The same function for a stacked state."""

        def rows_of(stack: StackedWeight, array: jax.Array) -> list[LayerSlice]:
            return [LayerSlice(array, stack, layer) for layer in range(stack.division.num_layers)]

        def stacked_step(state: StackedState, *arguments: PyTree) -> tuple[StackedState, Any]:
            usual = jax.tree.unflatten(self._structure, self._leaves)
            traced, shapes = jax.make_jaxpr(step, return_shape=True)(usual, *arguments)
            rows = StackInterpreter(self.persistent_stacks)
            inputs = [*self._split_stacks(state, rows_of), *jax.tree.leaves(arguments)]
            outputs = rows.evaluate(traced, inputs)
            outputs = [
                x if i in self._in_stacks else rows.to_array(x) for i, x in enumerate(outputs)
            ]
            new, metrics = outputs[: len(self._leaves)], outputs[len(self._leaves) :]
            metrics = jax.tree.unflatten(jax.tree.structure(shapes[1]), metrics)
            return self._join_leaves(new, rows.to_stack), metrics

        return stacked_step

    def _join_leaves(
        self, leaves: list[Any], join: Callable[[StackedWeight, list[Any]], Any]
    ) -> StackedState:
        stacks = [join(stack, [leaves[i] for i in positions]) for stack, positions in self._groups]
        rest = [None if i in self._in_stacks else x for i, x in enumerate(leaves)]
        return StackedState(jax.tree.unflatten(self._structure, rest), stacks)

    def _split_stacks(
        self, state: StackedState, split: Callable[[StackedWeight, Any], list[Any]]
    ) -> list[Any]:
        layers: dict[int, Any] = {}
        for (stack, positions), array in zip(self._groups, state.stacks, strict=True):
            layers |= zip(positions, split(stack, array), strict=True)
        rest = iter(jax.tree.leaves(state.rest))
        return [layers[i] if i in layers else next(rest) for i in range(len(self._leaves))]


def make_stacker(program: StepProgram) -> StateStacker | None:
    """The stacked form of a prepared step, if it has one."""
    config = program.config
    # Workers run in a shard_map and accumulation in a scan, which take the layers one by one.
    is_plain = not config.workers and config.accumulate == 1 and config.optimizer_memory == "device"
    if not (is_plain and isinstance(config.loss_fn, StagedLoss)):
        return None
    stacking = StateStacker(
        program.layout.abstract, program.loss.place_pipeline(config.loss_fn).stacks
    )
    return stacking if stacking.persistent_stacks else None


def _find_mirroring_leaves(state: TrainState) -> dict[str, dict[str, int]]:
    """For each parameter, the leaves whose paths end in its own: their positions, by prefix."""
    found: dict[str, dict[str, int]] = {path: {} for path, _ in leaves_with_paths(state.params)}
    for position, (path, _) in enumerate(leaves_with_paths(state)):
        names = path.split("/")
        for start in range(1, len(names)):
            if (suffix := "/".join(names[start:])) in found:
                found[suffix]["/".join(names[:start])] = position
                break
    return found


@functools.lru_cache(maxsize=256)
def _jit_conversion(method: Callable[..., Any], sharding: NamedSharding) -> Callable[..., Any]:
    return jax.jit(method, static_argnums=0, out_shardings=sharding)


def _convert_and_delete(
    convert: Callable[..., Any], stack: StackedWeight, arrays: list[jax.Array]
) -> Any:
    converted = jax.block_until_ready(convert(stack, *arrays))
    for array in arrays:
        array.delete()
    return converted
