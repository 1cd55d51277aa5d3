"""Computes metrics and predictions for held-out batches, on all devices and hosts.

``make_evaluate`` and ``make_predict`` both wrap the user's function in a ``BatchProgram``, which
jits it, shards each batch over the mesh, and copies the results to the host. The ``Trainer`` uses a
subclass for its evaluations and predictions.
"""

import contextlib
import functools
import logging
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import Mesh, NamedSharding

from jdml._typing import PyTree
from jdml.compiler import dumps
from jdml.compiler.analysis.totals.formulas import BatchResults, FedTotals, call_with_terms
from jdml.compiler.drivers.activations import call_with_workarounds
from jdml.runtime.warn import log_once_per_job, warn_once_per_job
from jdml.runtime.warning_categories import NumericalWarning
from jdml.runtime.wording import counted
from jdml.sharding import Rules, use_rules
from jdml.sharding.batches.samples import resolve_sample_dims, sample_spec
from jdml.sharding.mesh import Sizes, as_mesh
from jdml.sharding.multihost.arrays import (
    is_abstract,
    is_global,
    is_on_mesh,
    put_local_shards,
    to_host,
)
from jdml.sharding.multihost.batches import BatchPlacer, HostBatch, default_batch_axes
from jdml.sharding.multihost.programs import check_same_program
from jdml.sharding.paths import leaves_with_paths
from jdml.sharding.programs.byte_counting import call_and_count_bytes
from jdml.sharding.trees.divisibility import entry_to_axes
from jdml.sharding.user_mesh.explicit import get_array_spec, on_auto_axes
from jdml.sharding.user_mesh.explicit_fallback import ExplicitFallback
from jdml.train.held_out import (
    HeldOutBatch,
    SampleDim,
    place_batches,
    place_global_batch,
    remove_padding,
)
from jdml.train.metric_totals import MetricTotals
from jdml.train.running.batch_arrays import copy_buffers

_log = logging.getLogger("jdml.train")


def make_evaluate(
    loss_fn: Callable[..., tuple[jax.Array, Any]],
    mesh: Mesh | Sizes,
    rules: Rules | None = None,
    prefix: str = "val_",
    *,
    batch_axes: Sequence[str] | None = None,
    host_batch: HostBatch = "auto",
    sample_dims: PyTree = 0,
) -> "Evaluator":
    """Returns a function ``(params, batches) -> {"val_loss": ..., ...}``.

    The results are those of all examples together, however they are batched: also masked means,
    functions of means, maxima and counts. A loss that is a plain sum or compares a batch's examples
    is the mean over the batches, and so is a metric such as a median, which does not follow from
    sums. Each batch is then weighted by the count that its loss returns (:func:`with_count`), or
    else by its number of examples. If all counts are 0, the results are NaN, with a warning.

    ``batches`` is any iterable, such as a data loader. A batch may have any number of examples, and
    each new shape is compiled once. With several processes, all call the function and get the same
    results, even if they have different numbers or shapes of batches.

    Args:
      loss_fn: ``(params, batch, key) -> (loss, metrics)``, called with ``key=None`` (no dropout).
      mesh: Mesh of the parameters and batches.
      rules: Logical axis rules for ``constrain`` in ``loss_fn``.
      prefix: Prefix of every metric's name.
      batch_axes: Mesh axes that shard a batch which is not placed yet. By default those of
        ``"batch"`` in the rules, or else ``"data"`` and ``"fsdp"``, or the first axis.
      host_batch: What each process passes, as in :func:`make_step`.
      sample_dims: The dim of the samples in each leaf of a batch, as in :func:`make_step`.
    """
    mesh = as_mesh("make_evaluate", mesh)

    def compute_metrics(params: PyTree, batch: PyTree) -> tuple[PyTree, None]:
        loss, metrics = loss_fn(params, batch, None)
        return {"loss": loss, **metrics}, None

    def evaluate_batch(inputs: tuple[PyTree, FedTotals], batch: PyTree) -> BatchResults:
        params, fed_totals = inputs
        dims = resolve_sample_dims("evaluate", batch, sample_dims)
        results, _ = call_with_terms(
            compute_metrics, params, batch, sample_dims=dims, fed_totals=fed_totals
        )
        return results

    program = BatchProgram(
        "evaluate", evaluate_batch, mesh, rules, batch_axes, host_batch, sample_dims
    )
    return Evaluator(program, prefix)


def make_predict(
    function: Callable[[PyTree, PyTree], PyTree],
    mesh: Mesh | Sizes,
    rules: Rules | None = None,
    *,
    batch_axes: Sequence[str] | None = None,
    host_batch: HostBatch = "auto",
    sample_dims: PyTree = 0,
) -> Callable[[PyTree, Iterable[PyTree]], PyTree]:
    """Returns a function ``(params, batches) -> outputs``, which runs on all devices.

    The outputs are NumPy arrays with one entry per example, in the order of the batches. With
    several processes, all call the function, and each gets the outputs for the examples it passed.
    The batches are as for :func:`make_evaluate`, which describes the other arguments.

    Args:
      function: ``(params, batch) -> outputs``, a pytree of arrays with the samples in dim 0.
    """
    mesh = as_mesh("make_predict", mesh)
    program = BatchProgram("predict", function, mesh, rules, batch_axes, host_batch, sample_dims)
    return functools.partial(run_predictions, program)


def run_predictions(program: "BatchProgram", params: PyTree, batches: Iterable[PyTree]) -> PyTree:
    """Runs the program, and concatenates the outputs for the examples that this process passed."""
    per_batch = [
        _select_local_outputs(outputs, placed) for outputs, placed in program.run(params, batches)
    ]
    if not per_batch:
        raise ValueError("predict: there are no batches; pass at least one.")
    # Drop the outputs of batches that only other processes contributed to. They are empty, but may
    # have another sequence length, which would break the concatenation.
    per_batch = [x for x in per_batch if any(map(len, jax.tree.leaves(x)))] or per_batch[:1]
    return jax.tree_util.tree_map_with_path(_concatenate_outputs, *per_batch)


class Evaluator:
    """The function that :func:`make_evaluate` returns, which combines the batches' metrics.

    Args:
      program: Maps ``((params, fed totals), batch)`` to ``BatchResults``.
      prefix: Prefix of every metric's name.
      read: Returns an iterator over the user's batches, as arrays.
    """

    def __init__(
        self,
        program: "BatchProgram",
        prefix: str,
        read: Callable[[Iterable[Any]], Iterable[PyTree]] = lambda batches: batches,
    ) -> None:
        self._program, self._prefix, self._read = program, prefix, read

    def __call__(self, params: PyTree, batches: Iterable[PyTree]) -> dict[str, float]:
        totals = MetricTotals()
        copies: list[PyTree] = []
        source = self._read(batches)
        if isinstance(batches, Iterator):
            source = _copy_for_second_pass(source, totals, copies)
        self._run_pass((params, {}), source, totals)
        if not totals.num_batches:
            raise ValueError("evaluate: there are no batches; pass at least one.")

        if totals.has_feedback and totals.num_batches > 1:
            second = MetricTotals()
            source = copies if isinstance(batches, Iterator) else self._read(batches)
            self._run_pass((params, totals.get_fed_totals()), source, second)
            if second.num_batches != totals.num_batches:
                raise ValueError(
                    f"evaluate: a metric needs two passes, but the {type(batches).__name__} gave "
                    f"{totals.num_batches} batches and then {second.num_batches}; pass a list."
                )
            totals.take_second_pass(second)
        self._report(totals)
        return {self._prefix + name: value for name, value in totals.compute().items()}

    def _run_pass(self, inputs: PyTree, batches: Iterable[PyTree], totals: MetricTotals) -> None:
        is_local = False
        for results, placed in self._program.run(inputs, batches):
            if placed.local_indices is not None and not is_local:
                # The processes turn out to pass different data. The earlier batches were equal only
                # by chance, so they must count once per process.
                is_local = True
                totals.repeat(jax.process_count())
            sizes = tuple(x.size for x in placed.samples if x is not None)
            totals.add(
                dict(leaves_with_paths(results.metrics)), results.terms, results.count, sizes
            )

    def _report(self, totals: MetricTotals) -> None:
        if totals.has_counted_nothing:
            batches = counted(totals.num_batches, "batch", "batches")
            warn_once_per_job(
                f"evaluate: the loss counted nothing in {batches}, so the results are NaN. "
                "Hold out data with a weight above 0.",
                NumericalWarning,
            )
        elif (names := totals.list_averaged()) and not totals.has_counts:
            self._program.log_once(
                f"takes the mean over the batches for {', '.join(names)}, for lack of a "
                "formula of sums and extremes that holds for all examples"
            )

    def lower(self, params: PyTree, batch: PyTree) -> jax.stages.Lowered:
        """Lowers the program for one global batch, given as arrays or as shapes."""
        return self._program.lower((params, {}), batch)


def _copy_for_second_pass(
    batches: Iterable[PyTree], totals: MetricTotals, copies: list[PyTree]
) -> Iterator[PyTree]:
    """Yields the batches, and keeps them in ``copies`` unless one pass is known to be enough."""
    for batch in batches:
        if totals.has_feedback or not totals.num_batches:
            copies.append(copy_buffers(batch))
        yield batch


class BatchProgram:
    """A function of parameters and a batch, compiled for batches that are sharded over a mesh.

    For each batch, ``run`` pads and places the arrays, checks that all processes have the same
    program, calls it, and copies its results to the host. Inside ``jit``, the padding is removed
    before ``_trace_batch`` calls the function.
    """

    _log_message: Callable[[str], object] | None = None
    """Callback for messages about the processes' batches; if None, they go to ``logging``."""

    def __init__(
        self,
        caller: str,
        function: Callable[[PyTree, PyTree], PyTree],
        mesh: Mesh,
        rules: Rules | None,
        batch_axes: Sequence[str] | None,
        host_batch: HostBatch,
        sample_dims: PyTree,
    ) -> None:
        if batch_axes is None:
            batch_axes = [
                x for x in entry_to_axes(default_batch_axes(mesh, rules)) if x in mesh.shape
            ]
        if isinstance(batch_axes, str) or not set(batch_axes) <= set(mesh.axis_names):
            raise ValueError(
                f"make_{caller}: batch_axes={batch_axes!r}; expected a tuple of the mesh's axes, "
                f"{mesh.axis_names}."
            )
        get_sample_dims = functools.partial(resolve_sample_dims, caller, sample_dims=sample_dims)
        self._placer = BatchPlacer(caller, mesh, tuple(batch_axes), host_batch, get_sample_dims)
        self._function, self._mesh, self._rules = function, mesh, rules
        self._explicit = ExplicitFallback(caller, mesh)
        # The (shapes, samples, variant) keys whose programs the processes have already compared.
        self._compared_programs: set[Hashable] = set()
        self._batch_axes = tuple(batch_axes)

        def on_batch(
            params: PyTree,
            batch: PyTree,
            samples: Sequence[SampleDim | None],
            specs: Sequence[jax.P],
            variant: Hashable,
        ) -> PyTree:
            return self._trace_batch(params, remove_padding(batch, samples), specs, variant)

        self._jitted = jax.jit(dumps.as_program(on_batch, caller), static_argnums=(2, 3, 4))

    def _choose_variant(self, params: PyTree, placed: HeldOutBatch) -> Hashable:
        """Returns a static argument with which a subclass specializes the program for a batch."""
        return None

    def _trace_batch(
        self, params: PyTree, batch: PyTree, specs: Sequence[jax.P], variant: Any
    ) -> PyTree:
        """Calls the function inside ``jit``, with workarounds for bugs in XLA's partitioner."""
        dims = self._placer.get_sample_dims(batch)
        mesh, axes = self._placer.mesh, self._batch_axes
        all_specs = [*specs, *(sample_spec(dim, axes) for dim in dims)]
        call = functools.partial(self._explicit.call, self._function, get_specs=lambda: all_specs)
        return call_with_workarounds(
            call, params, batch, specs=specs, sample_dims=dims, mesh=mesh, batch_axes=axes
        )

    def _run_batch(self, params: PyTree, placed: HeldOutBatch) -> PyTree:
        # Fetching the result waits for the program. On CPU, programs with collectives must run one
        # at a time.
        call = functools.partial(call_and_count_bytes, self._jitted, self._mesh)
        return to_host(
            self._check_and_call(call, params, placed, self._choose_variant(params, placed))
        )

    def run(
        self, params: PyTree, batches: Iterable[PyTree]
    ) -> Iterator[tuple[PyTree, HeldOutBatch]]:
        """Yields ``(results on the host, placed batch)`` for each global batch."""
        leaves = jax.tree.leaves(params)
        if self._placer.is_active and leaves and not any(map(is_global, leaves)):
            raise ValueError(
                f"{self._placer.caller}: the mesh spans several processes, but the parameters are "
                "only in this one. Place them with jdml.sharding.shard to cover the batches of all "
                "processes, or pass mesh.local_mesh to cover only those of this one."
            )
        self._placer.restart(self._log_message)
        params = jax.tree.map(self._move_to_mesh, params)
        for placed in place_batches(self._placer, batches):
            yield self._run_batch(params, placed), placed

    def lower(self, params: PyTree, batch: PyTree) -> jax.stages.Lowered:
        """Lowers the program for one global batch."""
        shapes = jax.tree.map(lambda x: x if is_on_mesh(x, self._mesh) else _to_abstract(x), batch)
        placed = place_global_batch(self._placer, shapes)
        return self._call_on_auto_axes(
            self._jitted.lower, params, placed, self._choose_variant(params, placed)
        )

    def log_once(self, line: str) -> None:
        """Logs a line about this program, unless it has been logged."""
        if self._log_message is None:
            log_once_per_job(_log, "%s: %s", self._placer.caller, line)
        else:
            self._log_message(line)

    def _move_to_mesh(self, x: Any) -> Any:
        """Replicates ``x`` on the mesh if it is committed to other devices, which jit rejects."""
        mesh = self._placer.mesh
        is_elsewhere = isinstance(x, jax.Array) and x.committed and not is_on_mesh(x, mesh)
        return put_local_shards(x, NamedSharding(mesh, jax.P())) if is_elsewhere else x

    def _check_and_call(
        self, function: Callable[..., Any], params: PyTree, placed: HeldOutBatch, variant: Hashable
    ) -> Any:
        """Calls ``function``, after checking once per shape that all processes lower it alike."""
        if self._placer.is_active:
            shapes = tuple(np.shape(x) for x in jax.tree.leaves((params, placed.batch)))
            if (key := (shapes, placed.samples, variant)) not in self._compared_programs:
                lowered = self._call_on_auto_axes(self._jitted.lower, params, placed, variant)
                check_same_program(self._placer.caller, lowered)
                self._compared_programs.add(key)
        return self._call_on_auto_axes(function, params, placed, variant)

    def _call_on_auto_axes(
        self, function: Callable[..., Any], params: PyTree, placed: HeldOutBatch, variant: Hashable
    ) -> Any:
        """Calls ``function`` under the sharding rules, whatever mesh the caller has set."""
        rules = self._rules
        # `constrain` would reject a batch size that is not divisible by the device count.
        if rules is not None and placed.is_padded:
            rules = rules.replace(on_indivisible="replicate")
        specs = tuple(map(get_array_spec, jax.tree.leaves(params)))
        with (
            contextlib.nullcontext() if rules is None else use_rules(self._mesh, rules),
            on_auto_axes(self._placer.mesh, (params, placed.batch), explicit=True) as arrays,
        ):
            return function(*arrays, placed.samples, specs, variant)


def _to_abstract(x: Any) -> jax.ShapeDtypeStruct:
    return x if is_abstract(x) else jax.ShapeDtypeStruct(np.shape(x), jnp.result_type(x))


def _select_local_outputs(outputs: PyTree, placed: HeldOutBatch) -> PyTree:
    """Checks the outputs' shapes, and returns the entries for this process's examples."""
    for path, x in leaves_with_paths(outputs):
        if not x.ndim or placed.num_examples not in (None, len(x)):
            raise ValueError(
                f"predict: the output {path} has shape {x.shape} for a batch of "
                f"{placed.num_examples} examples; return arrays with the samples in dim 0."
            )
        if placed.num_examples is None and placed.local_indices is not None:
            raise ValueError(
                "predict: the leaves of a batch have different numbers of examples, so the "
                "outputs cannot be returned to their processes. Pass the same batches in all of "
                "them."
            )
    return (
        outputs
        if placed.local_indices is None
        else jax.tree.map(lambda x: x[placed.local_indices], outputs)
    )


def _concatenate_outputs(path: Any, *parts: np.ndarray) -> np.ndarray:
    if len(shapes := sorted({x.shape[1:] for x in parts})) > 1:
        raise ValueError(
            f"predict: the entries of the output {jax.tree_util.keystr(path)} have the shapes "
            f"{shapes[0]} and {shapes[-1]} in different batches; pass one length in each call."
        )
    return np.concatenate(parts)
