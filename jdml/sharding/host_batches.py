"""Turns what each process passes as a batch into global arrays.

A global ``jax.Array`` is used as it is. For arrays on the hosts, ``host_batch`` says what they are:

- ``"global"``: every process passes the whole batch, and its devices take their rows from it.
- ``"local"``: every process passes its own rows, and together they are the batch.
- ``"auto"``: global as long as all processes pass equal batches, and local from the first batch
  that differs. Every batch is compared, so equal first batches decide nothing.

:mod:`.batch_comparison` describes how the processes compare their batches.
"""

import contextlib
import functools
import logging
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Literal, get_args

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import Mesh, NamedSharding

from jdml._checks import abridged, check_choice
from jdml._typing import PyTree
from jdml.runtime import order
from jdml.runtime.messages import describe_error
from jdml.runtime.vote import ProcessGroups, vote_in_groups
from jdml.runtime.watchdog import mark_meeting
from jdml.sharding.batch_comparison import (
    BatchComparison,
    BatchSummary,
    ComparisonResult,
    add_host_note,
)
from jdml.sharding.divisibility import count_shards, entry_to_axes, get_leaf_shape
from jdml.sharding.explicit import with_auto_axes
from jdml.sharding.host_arrays import (
    axes_across_processes,
    compute_checksum,
    format_array_type,
    get_local_indices,
    is_abstract,
    is_global,
    put_local_shards,
    spans_all_processes,
)
from jdml.sharding.paths import leaves_with_paths
from jdml.sharding.rules import Axis, Rules, axes_to_entry
from jdml.sharding.samples import resolve_sample_dims, sample_spec

HostBatch = Literal["auto", "local", "global"]

_log = logging.getLogger("jdml.sharding")

MAX_UNCHECKED = 10_000
"""After this many batches the processes compare them in any case, to bound their list."""

_BatchOrError = tuple[PyTree, BaseException | None]
"""A batch, or None and the reason."""


class BatchPlacer:
    """``placer(batch)`` is the global batch. With a single process it is the batch itself.

    Args:
      caller: The function that messages name.
      mesh: The mesh of the program that takes the batches.
      axes: The mesh axes that shard the samples.
      host_batch: See above.
      dims_of: Gives the dim of the samples in each leaf of a batch, or None for a shared leaf.
      may_wait: False if the processes must not wait for each other, as between local steps. They
        then compare only batches of a new shape, and the others later, in :meth:`confirm`. A loop
        that knows which steps exchange says so by :meth:`reading`.

    Attributes:
      is_active: Whether the mesh has devices of other processes.
      is_local: Whether each process passes its own rows.
      comparison: Compares the batches of the present source.
    """

    def __init__(
        self,
        caller: str,
        mesh: Mesh,
        axes: Axis,
        host_batch: HostBatch,
        get_sample_dims: Callable[[PyTree], Sequence[int | None]],
        may_wait: bool = True,
    ) -> None:
        check_choice(caller, "host_batch", host_batch, get_args(HostBatch))
        self.caller, self.mesh, self.axes = (
            caller,
            with_auto_axes(mesh),
            axes_to_entry(entry_to_axes(axes)),
        )
        self.host_batch, self.get_sample_dims = host_batch, get_sample_dims
        self.is_active = spans_all_processes(self.mesh)
        self.may_wait = may_wait
        self._is_reading = False
        self._groups: ProcessGroups | None = None
        self._logged: set[str] = set()
        self._layouts: dict[tuple[tuple[int, ...], int], tuple[NamedSharding, NamedSharding]] = {}
        self.restart()

    def restart(self, log: Callable[[str], object] | None = None) -> None:
        """Forgets the earlier batches, for another source of them; ``say`` shows its lines."""
        self.is_local = self.is_active and self.host_batch == "local"
        self._report = log or self._warn_once
        self._known_types: set[tuple[tuple[str, str], ...]] = set()
        self.comparison = BatchComparison(self.caller)

    @contextlib.contextmanager
    def allow_waiting(self) -> Iterator[None]:
        """Sets ``may_wait``, for a caller that communicates after every local step anyway."""
        before, self.may_wait = self.may_wait, True
        try:
            yield
        finally:
            self.may_wait = before

    @contextlib.contextmanager
    def reading(self, groups: ProcessGroups | None) -> Iterator[None]:
        """The block in which a training loop reads batches, and passes them to :meth:`begin`.

        Args:
          groups: For local steps that do not exchange, the processes that compare these batches
            among themselves. With None, all processes compare them.
        """
        self._is_reading, self._groups = True, groups
        try:
            yield
        finally:
            self._is_reading, self._groups = False, None

    def __call__(self, batch: PyTree) -> PyTree:
        if not self.is_active or any(map(is_abstract, jax.tree.leaves(batch))):
            return batch
        return self.start_placing([batch])[0]()

    def start_placing(
        self,
        batches: Sequence[PyTree],
        error: BaseException | None = None,
        always: bool = False,
        is_early: bool = False,
        are_copies: bool = False,
    ) -> list[Callable[[], PyTree]]:
        """Starts to compare the processes' batches, all in one vote.

        Args:
          batches: This process's next batches.
          error: Why it has no further one.
          always: Whether to compare global arrays too, because a process may fail to get them.
          is_early: Whether another step is dispatched before the results are called.
          are_copies: Whether nothing else writes to the batches, so that devices may read them.

        Returns:
          For each batch, a function that waits and gives the global batch; call them in order. A
          last one raises ``error``, where that of the other processes raises a ``ValueError``.
        """
        drawn: list[_BatchOrError] = [(batch, None) for batch in batches]
        if error is not None:
            drawn.append((None, error))

        def finish(batch: PyTree, summaries: ComparisonResult) -> PyTree:
            if (found := summaries()) is not None:
                self.comparison.check_types(found)
                self.resolve_differences(found)
            return self.place(batch, are_copies) if self.is_active else batch

        pairs = zip(drawn, self._compare(drawn, always, is_early), strict=True)
        return [functools.partial(finish, batch, summaries) for (batch, _), summaries in pairs]

    def compare(
        self, batch: PyTree, error: BaseException | None, always: bool
    ) -> list[BatchSummary] | None:
        """The summaries of one batch in all processes, or None if they agree; see :meth:`begin`."""
        return self._compare([(batch, error)], always, is_early=False)[0]()

    def _compare(
        self, drawn: Sequence[_BatchOrError], always: bool, is_early: bool
    ) -> list[ComparisonResult]:
        if not self.is_active:
            return [functools.partial(_raise_if_any, error) for _, error in drawn]
        own, error = [self._summarize(*x) for x in drawn], drawn[-1][1]
        needs_no_check = (
            error is None
            and all(tuple(x.types.items()) in self._known_types for x in own)
            and len(self.comparison.unchecked) < MAX_UNCHECKED
        )
        if self.may_wait:
            is_on_hosts = not all(map(is_global, jax.tree.leaves([batch for batch, _ in drawn])))
            # Global arrays of one shape leave nothing to disagree about.
            votes = always or is_on_hosts or len(self._known_types) > 1
        elif self._is_reading:
            # The group votes first, so that all its processes stop if one of them does.
            is_silent = self._groups is not None and vote_in_groups(own, self._groups)
            votes = not (is_silent and needs_no_check)
        else:  # in a custom loop, any local step may exchange
            votes = False
            if len(self._known_types) > 1:
                order.note_shapes(repr([x.types for x in own]))

        # A process that does not vote cannot expect the others to listen to its error.
        if not votes and (needs_no_check or error is not None):
            if not self.may_wait:
                self.comparison.unchecked += own
            return [functools.partial(_raise_if_any, x and add_host_note(x)) for _, x in drawn]

        def noting_types(mine: BatchSummary, result: ComparisonResult) -> list[BatchSummary] | None:
            found = result()
            # In all processes or in none, because it decides on votes.
            if all(summary.types == mine.types for summary in found or ()):
                self._known_types.add(tuple(mine.types.items()))
            return found

        mark_meeting()
        results = self.comparison.start(own, error, votes=votes, is_early=is_early)
        return [functools.partial(noting_types, *x) for x in zip(own, results, strict=True)]

    def check_used_batches(self) -> None:
        """Compares the batches that local steps have used; call it before any communication.

        Raises:
          ValueError: the batches differ, or the data of another process has failed.
        """
        # A loader may communicate, as by reading the workers' mean, while another one has ended.
        if not (self.is_active and (self.comparison.unchecked or self._is_reading)):
            return
        if self._groups is not None:
            vote_in_groups(None, self._groups)
        mark_meeting()
        try:
            self.comparison.check_used()
        finally:
            order.note_shapes(None)

    def resolve_differences(self, summaries: Sequence[BatchSummary]) -> None:
        """Draws the conclusions from values that differ between the processes."""
        self.comparison.check_shared(summaries)
        present = {number: x for number, x in enumerate(summaries) if x.types}
        digests = [(x.types, x.examples) for x in summaries]
        if self.is_local or all(x == digests[0] for x in digests):
            return
        if self.host_batch == "global":
            self._report(
                "host_batch='global', but the processes pass different batches; each device takes "
                "its rows from the batch of its own process, and the other rows are left out"
            )
            return
        self.is_local = True
        self._report("the processes pass different batches, which together form the global batch")
        twins = [number for number, x in present.items() if digests.count(digests[number]) > 1]
        if twins:
            self._report(
                f"processes {abridged(twins, 8)} pass the same rows as another one, so these count "
                "several times; give each its own, or join them with jdml.sharding.global_batch"
            )

    def place(self, batch: PyTree, is_copy: bool = False) -> PyTree:
        """The global arrays of a batch that has been compared; they may share a copy's memory."""
        leaves, structure = jax.tree.flatten(batch)
        pairs = zip(leaves, self.get_sample_dims(batch), strict=True)
        placed = [self._place_leaf(x, dim, is_copy) for x, dim in pairs]
        return jax.tree.unflatten(structure, placed)

    def _place_leaf(self, x: Any, dim: int | None, is_copy: bool) -> jax.Array:
        if is_global(x):
            return x
        if dim is None or not self.is_local:
            return put_local_shards(x, self.sharding(get_leaf_shape(x), dim))
        shape = self._get_global_shape(get_leaf_shape(x), dim)
        if (shape, dim) not in self._layouts:  # a short step would notice the search
            self._layouts[shape, dim] = self.sharding(shape, dim), self.local_sharding(shape, dim)
        wanted, own = self._layouts[shape, dim]
        array, rows = np.asarray(x), get_local_indices(own, shape, dim)

        def shard(index: Any) -> np.ndarray:
            start, stop, _ = index[dim].indices(shape[dim])
            first = rows.searchsorted(start)
            part = array[(*index[:dim], slice(first, first + stop - start))]
            # The copy lets a loader reuse its buffer while the devices still read the batch.
            return part if is_copy and isinstance(x, np.ndarray) else np.array(part)

        # make_array_from_process_local_data takes several times as long, in every step.
        joined = jax.make_array_from_callback(shape, own, shard)
        return joined if own == wanted else jax.device_put(joined, wanted)

    def sharding(self, shape: tuple[int, ...], dim: int | None) -> NamedSharding:
        """The samples split over the axes, or replicated if the axes do not divide them."""
        is_divided = dim is not None and shape[dim] % count_shards(self.axes, self.mesh) == 0
        return NamedSharding(self.mesh, sample_spec(dim if is_divided else None, self.axes))

    def local_sharding(self, shape: tuple[int, ...], dim: int) -> NamedSharding:
        """A sharding of the joined leaf in which each process holds only its own rows."""
        across = axes_across_processes(self.mesh)
        rows = shape[dim] // jax.process_count()
        # An axis such as "model" can span processes without sharding the batch.
        for axes in (entry_to_axes(self.axes), across):
            if shape[dim] % count_shards(axes, self.mesh) == 0:
                sharding = NamedSharding(self.mesh, sample_spec(dim, axes_to_entry(axes)))
                if len(get_local_indices(sharding, shape, dim)) == rows:
                    return sharding
        raise ValueError(
            f"{self.caller}: each process passes {rows} rows, which its "
            f"{len(self.mesh.local_devices)} devices cannot share; pass a multiple of that."
        )

    def to_global_shapes(self, batch: PyTree) -> PyTree:
        """For ``lower``: the global shapes, if the batches are known to be local."""

        def joined(x: Any, dim: int | None) -> Any:
            if dim is None or is_global(x) or is_abstract(x):
                return x
            shape = self._get_global_shape(get_leaf_shape(x), dim)
            sharding = self.sharding(shape, dim)
            return jax.ShapeDtypeStruct(shape, jnp.result_type(x), sharding=sharding)

        if not self.is_local:
            return batch
        leaves = map(joined, jax.tree.leaves(batch), self.get_sample_dims(batch))
        return jax.tree.unflatten(jax.tree.structure(batch), leaves)

    def _get_global_shape(self, shape: tuple[int, ...], dim: int) -> tuple[int, ...]:
        return (*shape[:dim], shape[dim] * jax.process_count(), *shape[dim + 1 :])

    def _summarize(self, batch: PyTree, error: BaseException | None) -> BatchSummary:
        summary = BatchSummary({}, {}, {}, "" if error is None else describe_error(error))
        if batch is None:
            return summary
        # A user who says "global" is trusted, but told if the very first batches differ.
        compares_rows = not self.is_local and (self.host_batch == "auto" or not self._known_types)
        for (path, x), dim in zip(
            leaves_with_paths(batch), self.get_sample_dims(batch), strict=True
        ):
            summary.types[path] = format_array_type(x)
            if not is_global(x) and (dim is None or compares_rows):
                (summary.shared if dim is None else summary.examples)[path] = compute_checksum(x)
        return summary

    def _warn_once(self, line: str) -> None:
        if jax.process_index() == 0 and line not in self._logged:
            self._logged.add(line)
            _log.warning("%s: %s.", self.caller, line)


def _raise_if_any(error: BaseException | None) -> None:
    if error is not None:
        raise error


def global_shapes(batch: PyTree, host_batch: HostBatch = "auto", sample_dims: PyTree = 0) -> PyTree:
    """The ``ShapeDtypeStruct``s of the global batch, before there is a mesh; all processes call it.

    Raises:
      ValueError: the processes' batches differ in their shapes or dtypes.
    """
    dims_of = functools.partial(resolve_sample_dims, "example batch", sample_dims=sample_dims)
    mesh = Mesh(np.array(jax.devices()), ("devices",))
    placer = BatchPlacer("example batch", mesh, "devices", host_batch, dims_of)
    placer.restart(log=lambda line: None)  # the step says it
    if placer.is_active and not any(map(is_abstract, jax.tree.leaves(batch))):
        if (found := placer.compare(batch, None, always=True)) is not None:
            placer.comparison.check_types(found)
            placer.resolve_differences(found)
        batch = placer.to_global_shapes(batch)
    return jax.tree.map(
        lambda x: jax.ShapeDtypeStruct(get_leaf_shape(x), jnp.result_type(x)), batch
    )


def default_batch_axes(mesh: Mesh, rules: Rules | None) -> Axis:
    """The axes of ``"batch"`` in the rules; else ``"data"`` and ``"fsdp"``; else the first axis."""
    if rules is not None and rules.activations.knows_any(("batch",)):
        return rules.activations.axis("batch")
    usual = axes_to_entry(axis for axis in ("data", "fsdp") if axis in mesh.shape)
    return usual or mesh.axis_names[0]
