"""Tells the state of a ``jit_step`` function from its data, by the shapes of whole arguments.

``jdml.jit`` finds weights and examples by following them through a model's layers. The specs of
``jit_step`` must also apply to a function without layers, such as one that only adds gradients to
parameters. So an argument that is evidently state is declared as such before that analysis.
"""

import dataclasses
import logging
import math
from collections.abc import Collection, Iterable, Sequence
from typing import Any

import jax
from jax.sharding import Mesh

from jdml._typing import PyTree, Remat
from jdml.custom_step.analysis.roles import StepAnalysis
from jdml.custom_step.arguments import FlatUserStep, StepTrace
from jdml.custom_step.options import JitOptions
from jdml.runtime.warn import log_once_per_job
from jdml.sharding.paths import leaves_with_paths
from jdml.sharding.rules import Rules
from jdml.sharding.specs import holds_optimizer
from jdml.sharding.user_mesh.explicit import with_auto_axes
from jdml.step.capture.arguments import is_unbatched

_log = logging.getLogger("jdml.sharding")


@dataclasses.dataclass(frozen=True, kw_only=True, eq=False)
class ManualOptions(JitOptions):
    """The arguments of ``jit_step``, and the options of ``jdml.jit`` that turn planning off.

    Attributes:
      param_specs: The specs of the parameters, or None if ``rules`` choose them.
      batch_axes: The mesh axes that shard the examples.
      donates_state: The user's ``donate``.
    """

    mesh: Mesh
    rules: Rules
    param_specs: PyTree
    batch_axes: tuple[str, ...]
    donates_state: bool | None

    memory: float = math.inf
    remat: Remat = "none"
    accumulate: int = 1
    fuse_attention: bool = False
    sample_dims: int = 0
    devices: None = None
    precision: None = None
    codec: None = None
    uncompressed: None = None
    workers: None = None
    compiler_options: None = None

    @property
    def caller(self) -> str:
        return "jit_step"


class ManuallyShardedStep(FlatUserStep):
    """The user's function, traced as it is written: with JAX's gradients and its own layouts."""

    options: ManualOptions
    is_planned = False

    @property
    def mesh(self) -> Mesh:
        """The user's mesh with Auto axes."""
        return with_auto_axes(self.options.mesh)

    def get_batch_axes(self, mesh: Mesh) -> tuple[str, ...]:
        return self.options.batch_axes

    def list_declared_state(self, trace: StepTrace) -> list[int]:
        """Returns the leaves of NNX objects, optimizers, parameters and returned arguments.

        A batch can look like an output too, as in an autoencoder. So an argument that could be a
        batch counts only if it is the first of several, or is a container like the first.
        """
        _, args = self.structure.unflatten(trace.jaxpr.in_avals)
        _, outputs = trace.results
        output_types = list(map(_get_types, outputs))
        spec_paths = _list_named_paths(self.options.param_specs)

        def is_state(position: int, argument: PyTree) -> bool:
            if spec_paths and _list_named_paths(argument) == spec_paths:
                return True
            is_returned = _get_types(argument) in output_types
            if not _could_be_batch(argument):
                return is_returned or holds_optimizer(argument) is not None
            is_container = not hasattr(argument, "shape")
            is_like_first = is_container and _get_types(argument) == _get_types(args[0])
            return is_returned and len(args) > 1 and (position == 0 or is_like_first)

        state = [position for position, argument in enumerate(args) if is_state(position, argument)]
        leaves = {*range(self.num_variables), *self.pure.ref_leaves, *self.list_leaves(state)}
        return sorted(leaves - self.given_dims.keys())

    def list_state(self, analysis: StepAnalysis) -> set[int]:
        """Returns the declared state, and the other arguments with weights and without examples."""
        arguments = {self.infos[index].argument for index in analysis.weights}
        arguments -= {self.infos[i].argument for i in (*analysis.batch_dims, *self.given_dims)}
        return {*self.list_declared_state(analysis.trace), *self.list_leaves(arguments)}

    def guess_batch_dims(self, types: Sequence[Any], error: Exception) -> dict[int, int | None]:
        """Guesses leaf index → batch dim, after tracing with one process's batch raised ``error``.

        An argument after the parameters counts as a batch if its arrays agree in their first dim.
        """
        _, args = self.structure.unflatten(types)
        first = 0 if self.num_variables or len(args) == 1 else 1
        data = [position for position in range(first, len(args)) if _could_be_batch(args[position])]
        leaves = set(self.list_leaves(data)) - {*range(self.num_variables), *self.given_dims}
        guessed = [index for index in sorted(leaves) if not is_unbatched(types[index])]
        if guessed:
            log_once_per_job(
                _log,
                "jit_step: the step cannot be traced with one process's batch (%s), so it guesses "
                "that the batch is %s. Otherwise, name it in sample_dims=.",
                f"{type(error).__name__}: {error}".splitlines()[0],
                [self.infos[index].path for index in guessed],
            )
        return dict.fromkeys(guessed, 0) | self.given_dims

    def list_leaves(self, arguments: Collection[int]) -> list[int]:
        """Returns the leaves of the arguments at these positions."""
        return [index for index, info in enumerate(self.infos) if info.argument in arguments]

    def match_outputs(self, trace: StepTrace, state: Iterable[int]) -> dict[int, int]:
        """Maps the position of a ``state`` argument to that of the output with its new value."""
        _, args = self.structure.unflatten(trace.jaxpr.in_avals)
        _, outputs = trace.results
        unmatched = dict(enumerate(map(_get_types, outputs)))
        returned = {}
        for argument in sorted(state):
            types = _get_types(args[argument])
            matches = [output for output in unmatched if unmatched[output] == types]
            if matches and jax.tree.leaves(args[argument]):
                returned[argument] = matches[0]
                del unmatched[matches[0]]
        return returned

    def list_donatable(self, trace: StepTrace, returned: Collection[int]) -> list[int]:
        """Returns the leaves of NNX objects, and of ``returned`` arguments that no caller needs.

        A caller may still need an argument that could be a batch. The same holds for one that looks
        like another that is not returned, as a network and its target network do.
        """
        _, args = self.structure.unflatten(trace.jaxpr.in_avals)
        others = [_get_types(x) for position, x in enumerate(args) if position not in returned]
        safe = []
        for position in returned:
            if not _could_be_batch(args[position]) and _get_types(args[position]) not in others:
                safe.append(position)
        return [*range(self.num_variables), *self.list_leaves(safe)]


def _could_be_batch(tree: PyTree) -> bool:
    """Checks whether all arrays have the same first dim, and none belongs to an optimizer."""
    sizes = {leaf.shape[0] for leaf in jax.tree.leaves(tree) if not is_unbatched(leaf)}
    return len(sizes) <= 1 and not holds_optimizer(tree)


def _list_named_paths(tree: PyTree) -> list[str]:
    """Leaves out a bare array and the items of a tuple, whose paths could match by coincidence."""
    return [path for path, _ in leaves_with_paths(tree) if path != "<root>" and not path.isdigit()]


def _get_types(tree: PyTree) -> tuple[Any, list[Any]]:
    leaves, structure = jax.tree.flatten(tree)
    return structure, [(leaf.shape, leaf.dtype) for leaf in leaves]
