"""Runs the user's Optax chain on each worker.

The user's Optax chain runs in a ``shard_map`` over the workers (the *worker region*), where methods
such as ``mean_gradients`` or local SGD issue their collectives. These methods receive their
context, such as a random key and the parameters' partition specs, in a ``Wire``:
``tx.update(gradients, state, params, wire=wire)``.

A step may also have no workers. It then computes the gradient of the global batch, and the chain
runs without a ``shard_map``.

The training step calls ``WorkerChain.update``, and ``jdml.jit(codec=)`` calls
``WorkerChain.average_gradients``. ``jdml.train.step.traced_chain`` builds the chain of a training
step.
"""

import dataclasses
import functools
from typing import Any

import jax
import optax
from jax.sharding import PartitionSpec

from jdml._typing import Metrics, PyTree
from jdml.communicate import Wire
from jdml.communicate.exchange import find_ignored, has_masks
from jdml.communicate.piggybacked_metrics import PiggybackedMetrics
from jdml.communicate.wire import OneMessage, Stacks
from jdml.compiler.gradient_passes.frozen import filter_trainable, merge_trainable
from jdml.sharding.trees.divisibility import entry_to_axes
from jdml.step.build.workers.errors import explain_chain_errors
from jdml.step.build.workers.region import WorkerRegion, check_stable, strip_weak_type
from jdml.tracing.scopes import UPDATE_SCOPE

WireSpecs = tuple[tuple[str, PartitionSpec], ...]
"""The path of each parameter, with the spec in which the workers exchange it."""


@dataclasses.dataclass(frozen=True)
class WorkerChain:
    """A step's Optax chain, with the context that it needs to run on a worker.

    Attributes:
      tx: The chain.
      region: The ``shard_map`` over the workers.
      wire_specs: The specs in which the parameters or their gradients are exchanged.
      one_message: Lets two workers exchange compressed values in a single all-gather.
    """

    tx: optax.GradientTransformationExtraArgs
    region: WorkerRegion
    wire_specs: WireSpecs
    one_message: OneMessage

    @property
    def has_workers(self) -> bool:
        """Whether the chain runs in a ``shard_map``."""
        return bool(self.region.axis)

    def init_state(self, params: PyTree) -> PyTree:
        """Returns the initial optimizer state of one worker; call it inside the worker region."""
        return strip_weak_type(self.tx.init(filter_trainable(params)))

    def update(
        self,
        gradients: PyTree,
        params: PyTree,
        opt_state: PyTree,
        loss: jax.Array | None,
        key: jax.Array,
        share: jax.Array | None = None,
        skip_ignored: bool = False,
        averaged: bool = False,
        cargo: PiggybackedMetrics | None = None,
        stacks: Stacks = (),
    ) -> tuple[PyTree, PyTree]:
        """Runs the chain and applies its updates, on one worker inside the worker region.

        Args:
          gradients, params, opt_state: This worker's values.
          loss: Passed to the chain as ``value``, unless it is None.
          key: A random key that is equal on all workers.
          share: This worker's number of examples or tokens relative to the workers' mean, if the
            gradients have been weighted by it.
          skip_ignored: Whether to avoid sending gradients that the chain later discards. The trace
            that finds the state's shapes passes False, so that checkpoints do not depend on it.
          averaged: Whether the gradients are already the workers' mean, as in private training.
          cargo: Metrics to average in the same message as the first gradients.
          stacks: The gradients of scanned layers, which are compressed and sent layer by layer.

        Returns:
          The new ``(params, opt_state)``.
        """
        trained = filter_trainable(params)
        loss_kwargs = {} if loss is None else {"value": loss}

        def run_chain(wire: Wire) -> tuple[PyTree, PyTree]:
            return self.tx.update(gradients, opt_state, trained, wire=wire, **loss_kwargs)

        make_wire = functools.partial(
            self._make_wire, key, share=share, averaged=averaged, cargo=cargo, stacks=stacks
        )

        def run_with_probes(probes: dict[str, jax.Array]) -> tuple[PyTree, PyTree]:
            return run_chain(make_wire(probes=probes))

        # A chain with optax.masked may discard some gradients. An extra trace adds a scalar *probe*
        # to each mean gradient; a gradient is ignored if no result depends on its probe.
        ignored_paths: frozenset[str] = frozenset()
        if skip_ignored and has_masks(opt_state):
            ignored_paths = find_ignored(run_with_probes, dict(self.wire_specs))

        wire = make_wire(ignored=ignored_paths)
        if self.has_workers:  # `trace_chain` has already reported any errors of this call.
            updates, new_state = run_chain(wire)
        else:
            with explain_chain_errors(self.region.axis, params):
                updates, new_state = run_chain(wire)
        # This is `optax.apply_updates`, unless a method has stored the new parameters themselves
        # in the wire, because adding an update to the old ones would round them.
        new_trained = wire.new_params.apply(trained, updates)
        updated = strip_weak_type((merge_trainable(new_trained, params), new_state))
        if not self.has_workers:
            check_stable((params, opt_state), updated)  # Shapes and dtypes must not change.
        return updated

    def average_gradients(self, gradients: PyTree, key: jax.Array, stacks: Stacks) -> PyTree:
        """Runs a chain that only averages and keeps no state; call it outside the worker region.

        The gradients have a leading worker dim, and their mean has none.
        """

        def on_worker(gradients: PyTree, key: jax.Array) -> PyTree:
            wire = self._make_wire(key, stacks=stacks)
            mean, _ = self.tx.update(gradients, self.tx.init(gradients), wire=wire)
            return mean

        with jax.named_scope(UPDATE_SCOPE):
            return self.region.run(on_worker, (gradients, key), (True, False), False)

    def _make_wire(self, key: jax.Array, **fields: Any) -> Wire:
        worker_axes = entry_to_axes(self.region.axis)
        other_axes = tuple(axis for axis in self.region.mesh.axis_names if axis not in worker_axes)
        return Wire(
            key,
            other_axes=other_axes if self.has_workers else (),
            specs=self.wire_specs,
            has_workers=self.has_workers,
            one_message=self.one_message,
            **fields,
        )


def get_chain_metrics(opt_state: PyTree) -> Metrics:
    """Collects the dicts in all ``metrics`` fields of an optimizer state into one dict."""
    merged: Metrics = {}
    for _, metrics in optax.tree.get_all_with_path(opt_state, "metrics"):
        if isinstance(metrics, dict):  # anything else is state that happens to have this name
            merged |= metrics
    return merged
