"""Computes metrics and predictions for held-out batches, on all devices and hosts.

``make_evaluate`` and ``make_predict`` both wrap the user's function in a ``BatchProgram``, which
jits it, shards each batch over the mesh, and copies the results to the host.
"""

import dataclasses
import functools
import pickle
import tempfile
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import IO, Any

import jax
import numpy as np
from jax.sharding import Mesh

from jdml._typing import PyTree
from jdml.compiler.analysis.totals.cutting import BatchResults, FedTotals, call_with_terms
from jdml.runtime.warn import warn_once_per_job
from jdml.runtime.warning_categories import NumericalWarning
from jdml.runtime.wording import counted
from jdml.sharding import Rules
from jdml.sharding.batches.samples import resolve_sample_dims
from jdml.sharding.mesh import Sizes, as_mesh
from jdml.sharding.multihost.arrays import is_global
from jdml.sharding.multihost.batches import HostBatch
from jdml.sharding.paths import leaves_with_paths
from jdml.train.batch_program import BatchProgram
from jdml.train.held_out import HeldOutBatch
from jdml.train.metric_totals import MetricTotals
from jdml.train.running.batch_arrays import as_arrays


def make_evaluate(
    loss_fn: Callable[..., tuple[jax.Array, Any]],
    mesh: Mesh | Sizes,
    rules: Rules | None = None,
    prefix: str = "val_",
    *,
    batch_axes: Sequence[str] | None = None,
    host_batch: HostBatch = "auto",
    sample_dims: PyTree = 0,
) -> Evaluator:
    """Returns a function ``(params, batches) -> {"val_loss": ..., ...}``.

    The results are those of all examples together, however they are batched. A metric such as a
    variance takes a second pass over the batches. One such as a median or AUC keeps its inputs for
    every example, and raises if they take over 2 GB. A result without such a value, as a loss that
    is a plain sum, is the mean over the batches. Each batch is then weighted by the count that its
    loss returns (:func:`with_count`), or else by its number of examples. If all counts are 0, the
    results are NaN, with a warning.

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
        params, fed = inputs
        dims = resolve_sample_dims("evaluate", batch, sample_dims)
        return call_with_terms(compute_metrics, params, batch, sample_dims=dims, fed_totals=fed)[0]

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


def run_predictions(program: BatchProgram, params: PyTree, batches: Iterable[PyTree]) -> PyTree:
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


@dataclasses.dataclass(frozen=True, eq=False)
class Evaluator:
    """The function that :func:`make_evaluate` returns, which combines the batches' metrics.

    Args:
      program: Maps ``((params, fed totals), batch)`` to ``BatchResults``.
      prefix: Prefix of every metric's name.
      read: Returns the user's batches as the program takes them, for one pass.
    """

    program: BatchProgram
    prefix: str
    read: Callable[[Iterable[Any]], Iterable[PyTree]] = lambda batches: batches

    def __call__(self, params: PyTree, batches: Iterable[PyTree]) -> dict[str, Any]:
        totals = self._run_passes(params, batches)
        if totals.has_counted_nothing:
            how_many = counted(totals.num_batches, "batch", "batches")
            warn_once_per_job(
                f"evaluate: the loss counted nothing in {how_many}, so the results are NaN. "
                "Hold out data with a weight above 0.",
                NumericalWarning,
            )
        with self.program.use_rules(for_any_size=True):
            metrics, averaged = totals.compute()
        # jdml's experts are balanced within a batch, so their statistics are meant for one batch.
        if averaged := [name for name in averaged if "experts." not in name]:
            self.program.log_once(
                f"takes the mean over the batches for {', '.join(averaged)}, for lack of a "
                "formula that holds for all examples"
            )
        return {self.prefix + name: value for name, value in metrics.items()}

    def lower(self, params: PyTree, batch: PyTree) -> jax.stages.Lowered:
        """Lowers the program for one global batch, given as arrays or as shapes."""
        return self.program.lower((params, {}), batch)

    def _run_passes(self, params: PyTree, batches: Iterable[PyTree]) -> MetricTotals:
        totals, second = MetricTotals(), MetricTotals()
        with tempfile.SpooledTemporaryFile(max_size=2**26) as file:
            recording = _Recording(file, totals) if isinstance(batches, Iterator) else None
            source = self.read(batches)
            self._run_pass((params, {}), recording.record(source) if recording else source, totals)
            if not totals.num_batches:
                raise ValueError("evaluate: there are no batches; pass at least one.")
            if totals.num_batches > 1 and (fed_totals := totals.compute_fed_totals()):
                self._run_pass((params, fed_totals), recording or self.read(batches), second)
                if second.sizes != totals.sizes:
                    raise ValueError(
                        "evaluate: a metric needs a second pass over the batches, which gave "
                        "another number of examples. Pass a list, or iter(batches)."
                    )
        totals.take_second_pass(second)
        return totals

    def _run_pass(self, inputs: PyTree, batches: Iterable[PyTree], totals: MetricTotals) -> None:
        is_local = False
        for results, placed in self.program.run(inputs, batches):
            if placed.local_indices is not None and not is_local:
                # The processes turn out to pass different data. The earlier batches were equal only
                # by chance, so they must count once per process.
                is_local = True
                totals.repeat(jax.process_count())
            totals.add(results)


class _Recording:
    """Writes an iterator's batches to a file for a second pass; arrays across processes stay."""

    def __init__(self, file: IO[bytes], totals: MetricTotals) -> None:
        self._file, self._totals = file, totals
        self._outlines: list[tuple[Any, list[jax.Array | None]]] = []

    def record(self, batches: Iterable[PyTree]) -> Iterator[PyTree]:
        for batch in batches:
            yield batch
            if self._totals.feedback:
                leaves, structure = jax.tree.flatten(as_arrays(batch))
                self._outlines.append((structure, [x if is_global(x) else None for x in leaves]))
                pickle.dump([x for x in leaves if not is_global(x)], self._file)

    def __iter__(self) -> Iterator[PyTree]:
        self._file.seek(0)
        for structure, leaves in self._outlines:
            written = iter(pickle.load(self._file))
            yield structure.unflatten(next(written) if x is None else x for x in leaves)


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
