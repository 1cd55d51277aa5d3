"""A stacked form of the training state, in which a pipeline's layers stay on their stages.

Normally the state has the model's pytree structure, with separate arrays for each layer of a Python
loop. Every step must then stack these arrays and send each layer to its pipeline stage
(``jdml.compiler.stages.stacked_weights``). To avoid this, a training loop converts the state to
a ``StackedState`` once, and converts it back only for checkpoints, evaluation, or the user.

A *stack* is one array that holds the same weight of all layers; a ``StackedWeight`` describes it.

The layers of a Python loop do not stay on their stages if some are frozen, share weights or have
different optimizers, or if the run uses workers, ``accumulate``, offloading or islands.
"""

import collections
import dataclasses
import functools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
from jax.sharding import NamedSharding

from jdml._typing import PyTree
from jdml.compiler.gradient_passes.auto_sharding.weight_sharding import MIN_SIZE
from jdml.compiler.stages.stacked_weights import StackedWeight
from jdml.compiler.stages.staged_loss import IntraStageShardings, StagedLoss
from jdml.compiler.step_passes.layer_stacking import LayerSlice, StackInterpreter
from jdml.sharding.paths import leaves_with_paths
from jdml.sharding.trees.large_state import find_owner
from jdml.train.state import TrainState
from jdml.train.step.config import StepConfig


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
    """Returns the state as a ``TrainState``, with None for any leaves that are in stacks."""
    return state.rest if isinstance(state, StackedState) else state


_LeavesByParam = dict[str, dict[str, int]]
"""``{parameter path: {name: leaf index}}``; the same leaf of another layer has the same name."""


class _StackGroup(NamedTuple):
    """A stack, and the positions of its layers among the leaves of the state."""

    stack: StackedWeight
    positions: list[int]


class StateStacker:
    """A converter of states and step functions between the ordinary and the stacked form.

    Args:
      abstract: The shapes and shardings of the state.
      stacks: The parameters that the loss stacks.

    Attributes:
      persistent_stacks: The stacks that stay stacked between steps. A stack is excluded if one of
        its weights occurs twice or is frozen, or if its layers have different optimizers.
      large_state_paths: The stacked large leaves of the optimizer's state whose paths go on after
        the parameter's, such as ``statistics/up/0``.
    """

    def __init__(self, abstract: TrainState, stacks: Sequence[StackedWeight]) -> None:
        self._leaves, self._structure = jax.tree.flatten(abstract)
        uses = collections.Counter(path for stack in stacks for path in stack.paths)
        mirrors = _find_mirroring_leaves(abstract)
        large_state = _find_large_state(abstract)
        paths = [path.removeprefix("opt_state/") for path, _ in leaves_with_paths(abstract)]
        self.large_state_paths: list[str] = []
        self.persistent_stacks: set[StackedWeight] = set()
        # One group per array of ``StackedState.stacks``: a weight, or one of its optimizer moments.
        self._groups: list[_StackGroup] = []
        for stack in stacks:
            groups = self._group_layers(stack, mirrors)
            if not groups or any(uses[path] > 1 for path in stack.paths):
                continue
            self.persistent_stacks.add(stack)
            large_groups = self._group_layers(stack, large_state)
            self._groups += groups + large_groups
            for group in large_groups:
                self.large_state_paths += [paths[i] for i in group.positions]
        self._in_stacks = {i for group in self._groups for i in group.positions}

    def _group_layers(self, stack: StackedWeight, leaves: _LeavesByParam) -> list[_StackGroup]:
        """Returns a group for each leaf of a layer, or none unless all layers have equal leaves."""
        layer_positions = [leaves.get(path, {}) for path in stack.paths]
        layer_types = [{name: self._leaves[i] for name, i in x.items()} for x in layer_positions]
        if any(types != layer_types[0] for types in layer_types):
            return []
        groups = []
        for name, leaf in layer_types[0].items():
            leaf_stack = dataclasses.replace(stack, unstacked_spec=leaf.sharding.spec, paths=())
            groups.append(_StackGroup(leaf_stack, [x[name] for x in layer_positions]))
        return groups

    def stack(self, state: TrainState) -> StackedState:
        """Converts a state of arrays or shapes to the stacked form.

        Input arrays are deleted as they are stacked, so at most one stack is in memory twice.
        """

        def join(stack: StackedWeight, layers: list[Any]) -> Any:
            sharding = NamedSharding(stack.mesh, stack.spec)
            if isinstance(layers[0], jax.ShapeDtypeStruct):
                shape = (*stack.leading_shape, *layers[0].shape)
                return jax.ShapeDtypeStruct(shape, layers[0].dtype, sharding=sharding)
            return _convert_and_delete(_jit_conversion(StackedWeight.join, sharding), stack, layers)

        return self._join_leaves(jax.tree.leaves(state), join)

    def stack_labels(self, labels: TrainState) -> StackedState:
        """Converts a state with a label for each array; a stack gets that of its first layer."""
        return self._join_leaves(jax.tree.leaves(labels), lambda _, layers: layers[0])

    def unstack(self, state: StackedState) -> TrainState:
        """Undoes :meth:`stack`, deleting each stack after it is converted."""

        def split(stack: StackedWeight, array: jax.Array) -> list[jax.Array]:
            sharding = NamedSharding(stack.mesh, stack.unstacked_spec)
            return _convert_and_delete(
                _jit_conversion(StackedWeight.split, sharding), stack, [array]
            )

        return jax.tree.unflatten(self._structure, self._split_stacks(state, split))

    def stacked_step(self, step: Callable[..., tuple[TrainState, Any]]) -> Callable[..., Any]:
        """Returns an equivalent step function that takes and returns a ``StackedState``."""

        def to_slices(stack: StackedWeight, array: jax.Array) -> list[LayerSlice]:
            return [LayerSlice(array, stack, layer) for layer in range(stack.division.num_layers)]

        def stacked_step(state: StackedState, *arguments: PyTree) -> tuple[StackedState, Any]:
            abstract = jax.tree.unflatten(self._structure, self._leaves)
            traced, shapes = jax.make_jaxpr(step, return_shape=True)(abstract, *arguments)
            interpreter = StackInterpreter(self.persistent_stacks)
            inputs = [*self._split_stacks(state, to_slices), *jax.tree.leaves(arguments)]
            outputs = interpreter.evaluate(traced, inputs)
            outputs = [
                x if i in self._in_stacks else interpreter.to_array(x)
                for i, x in enumerate(outputs)
            ]
            new, metrics = outputs[: len(self._leaves)], outputs[len(self._leaves) :]
            metrics = jax.tree.unflatten(jax.tree.structure(shapes[1]), metrics)
            return self._join_leaves(new, interpreter.to_stack), metrics

        return stacked_step

    def _join_leaves(
        self, leaves: list[Any], join: Callable[[StackedWeight, list[Any]], Any]
    ) -> StackedState:
        """Builds a stacked state from an ordinary state's leaves, calling ``join`` per group."""
        stacks = [join(stack, [leaves[i] for i in positions]) for stack, positions in self._groups]
        rest = [None if i in self._in_stacks else x for i, x in enumerate(leaves)]
        return StackedState(jax.tree.unflatten(self._structure, rest), stacks)

    def _split_stacks(
        self, state: StackedState, split: Callable[[StackedWeight, Any], list[Any]]
    ) -> list[Any]:
        """Returns the ordinary state's leaves, calling ``split`` to get each stack's layers."""
        layers: dict[int, Any] = {}
        for (stack, positions), array in zip(self._groups, state.stacks, strict=True):
            layers |= zip(positions, split(stack, array), strict=True)
        rest = iter(jax.tree.leaves(state.rest))
        return [layers[i] if i in layers else next(rest) for i in range(len(self._leaves))]


def make_stacker(config: StepConfig, abstract: TrainState, specs: PyTree) -> StateStacker | None:
    """Returns the converter, or None if no layers can stay stacked; ``specs`` has all weights."""
    # Workers run in a shard_map and gradient accumulation in a scan. Both take each layer as a
    # separate operand, so the layers could not stay stacked.
    is_plain = not config.workers and config.accumulate == 1 and config.optimizer_memory == "device"
    pipeline = config.loss_fn
    if not (is_plain and isinstance(pipeline, StagedLoss)):
        return None
    stacks = pipeline.placed(IntraStageShardings(specs, config.batch_axes)).stacks
    stacking = StateStacker(abstract, stacks)
    return stacking if stacking.persistent_stacks else None


def _find_mirroring_leaves(state: TrainState) -> _LeavesByParam:
    """Finds the state leaves that correspond to each parameter, such as its Adam moments.

    These are the leaves at ``name/parameter path``, with names like ``opt_state/0/mu``, and the
    parameter itself.
    """
    mirrors: _LeavesByParam = {path: {} for path, _ in leaves_with_paths(state.params)}
    for position, (path, _) in enumerate(leaves_with_paths(state)):
        names = path.split("/")
        for start in range(1, len(names)):
            if (suffix := "/".join(names[start:])) in mirrors:
                mirrors[suffix]["/".join(names[:start])] = position
                break
    return mirrors


def _find_large_state(state: TrainState) -> _LeavesByParam:
    """Finds the large leaves of the optimizer's state below a parameter's path."""
    param_paths = dict(leaves_with_paths(state.params))
    found: _LeavesByParam = collections.defaultdict(dict)
    for position, (path, leaf) in enumerate(leaves_with_paths(state)):
        if not path.startswith("opt_state/") or leaf.size < MIN_SIZE:
            continue
        is_mirror = any(path.endswith(f"/{param_path}") for param_path in param_paths)
        if not is_mirror and (owner := find_owner(path, param_paths)):
            before, _, after = path.rpartition(f"/{owner}/")
            found[owner][f"{before}/*/{after}"] = position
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
