"""Prepares the arguments of a ``jit_step`` call in a multi-process job.

Weights and state are synchronized so that all processes hold the same values
(:mod:`jdml.sharding.multihost.weights`). The remaining arguments are treated as the batch, and are
converted to global arrays (:mod:`jdml.sharding.multihost.batches`).
"""

import collections
import itertools
from collections.abc import Collection, Mapping

import jax
from jax.sharding import Mesh

from jdml._checks import abridged
from jdml._typing import PyTree
from jdml.sharding.multihost.arrays import is_abstract, is_global
from jdml.sharding.multihost.batches import BatchPlacer, HostBatch
from jdml.sharding.multihost.weights import sync_across_hosts
from jdml.sharding.paths import leaves_with_paths
from jdml.sharding.rules import Axis
from jdml.sharding.trees.divisibility import get_leaf_shape
from jdml.step.calls.arguments import CallArguments, get_argument_sample_dims


class MultiHostArguments:
    """A converter from one process's call arguments to the arguments of the global program."""

    def __init__(
        self, mesh: Mesh, axes: Axis, host_batch: HostBatch, sample_dims: Mapping[str, PyTree]
    ) -> None:
        self._placer = BatchPlacer(
            "jit_step", mesh, axes, host_batch, self._get_sample_dims, joins_unequal_sizes=True
        )
        self._sample_dims = sample_dims
        self._has_compared_weights = False

    @property
    def has_local_batches(self) -> bool:
        """Whether the processes have been seen to pass different examples."""
        return self._placer.is_local

    def is_needed(self, call: CallArguments) -> bool:
        """Checks whether the mesh spans several processes and all arguments are concrete."""
        leaves = (call.variables, call.args)
        return self._placer.is_active and not any(map(is_abstract, jax.tree.leaves(leaves)))

    def make_global(
        self, call: CallArguments, weights: Collection[int], compare: bool
    ) -> CallArguments:
        """Returns ``call`` with synchronized weights and a global batch.

        Args:
          call: This process's arguments.
          weights: The indices of the arguments that are state or weights.
          compare: Whether to compare the arguments across processes. False for ``lower``, which a
            single process may call alone.
        """
        named = list(enumerate(zip(call.names, call.args, strict=True)))
        state = {name: x for i, (name, x) in named if i in weights}
        data = collections.OrderedDict(pair for i, pair in named if i not in weights)
        variables = call.variables
        is_on_hosts = not all(map(is_global, jax.tree.leaves((variables, state))))
        # Global arrays returned by a step already agree, so later steps skip the comparison.
        if compare and (is_on_hosts or not self._has_compared_weights):
            self._has_compared_weights = True
            both = {"modules": variables, "arguments": state}
            # A single array counts as state only by its position, like x in denoise(x, params).
            may_be_data = [
                f"arguments/{name}" for name, x in state.items() if getattr(x, "shape", ())
            ]
            both = sync_across_hosts("jit_step", both, self._placer.mesh, may_be_data)
            variables, state = both["modules"], both["arguments"]
        placed = self._placer(data) if compare else self._placer.to_global_shapes(data)
        if self._placer.is_local:
            self._check_same_batch_size(data)
        args = state | placed
        return call._replace(variables=variables, args=tuple(args[name] for name in call.names))

    def record_results(self, results: PyTree) -> None:
        """Lets other steps pair the per-example results of the latest call with their batches."""
        self._placer.joiner.record_results(jax.tree.leaves(results))

    def _get_sample_dims(self, data: Mapping[str, PyTree]) -> list[int | None]:
        dims = get_argument_sample_dims(list(data), list(data.values()), self._sample_dims)
        return list(itertools.chain(*dims))

    def _check_same_batch_size(self, data: Mapping[str, PyTree]) -> None:
        """Raises ``ValueError`` if host arrays without ``sample_dims`` differ in their first dim.

        One of them may be a table that all examples share. Concatenating it across processes would
        duplicate its rows.
        """
        unspecified = collections.OrderedDict(
            x for x in data.items() if x[0] not in self._sample_dims
        )
        dims = get_argument_sample_dims(list(unspecified), list(unspecified.values()), {})
        pairs = zip(leaves_with_paths(unspecified), itertools.chain(*dims), strict=True)
        path_by_size = {
            get_leaf_shape(x)[0]: path
            for (path, x), dim in pairs
            if dim is not None and not is_global(x)
        }
        if len(path_by_size) > 1:
            sizes = abridged([f"{path} has {size}" for size, path in path_by_size.items()], 3)
            raise ValueError(
                f"jit_step: each process passes its own examples, but their numbers differ "
                f"({sizes}). Specify which arrays hold samples, as in "
                "sample_dims={'batch': 0, 'table': None}."
            )
