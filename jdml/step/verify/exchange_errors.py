"""Measures what the codec of ``mean_gradients`` does to the workers' gradients of one step.

``verify`` repeats the compressed all-reduce with the step's shardings but without error feedback,
and compares it with the exact mean. Two kinds of harm exceed a codec's usual error:

- The workers' gradients cancel, as before a BatchNorm. Each worker's rounding error is then large
  compared with the mean, which shows in the *error* of the whole gradient.
- One entry sets the scale of a block, and the small entries beside it are *lost*. They hardly
  affect the norm of the error, but Adam would have scaled them up to full steps.

:mod:`.harmful_errors` then rules out the errors that do not matter.
"""

import contextlib
import math
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.sharding import Mesh
from jax.sharding import PartitionSpec as P

from jdml._typing import PyTree
from jdml.aggregate.description import providing_wire
from jdml.aggregate.mean_gradients import MeanGradientsSettings
from jdml.communicate import Wire
from jdml.communicate.codecs import Codec
from jdml.communicate.compression import split_feedback
from jdml.communicate.exchange import exchange_mean
from jdml.communicate.uncompressed import format_argument, is_selected
from jdml.communicate.wire import OneMessage
from jdml.sharding.mesh import WORKERS
from jdml.sharding.multihost.arrays import to_host
from jdml.sharding.paths import leaves_with_paths
from jdml.sharding.user_mesh.explicit import convert_axis_types
from jdml.step.build.workers.chain import WireSpecs
from jdml.step.build.workers.region import WorkerRegion
from jdml.step.verify.outcome import Gradients
from jdml.step.verify.result import ExchangeError

_NUM_RANDOM_ENTRIES = 2**14
"""The length of the random gradients, which gives the usual error to within a few percent."""

GradientKey = tuple[str, tuple[int, ...]]
"""The path and the shape of a gradient, as the optimizer sees it."""

_trace_identity = jax.make_user_context(None)
"""A part of JAX's cache keys, so that a jitted update runs again while its means are listed."""


class MeanCall(NamedTuple):
    """A traced ``mean_gradients``, with the keys and the ids of the arrays that it is given."""

    settings: MeanGradientsSettings
    inputs: list[GradientKey]
    input_ids: set[int]


@contextlib.contextmanager
def skipping_means(key: jax.Array, has_workers: bool) -> Iterator[tuple[Wire, list[MeanCall]]]:
    """Makes each ``mean_gradients`` return its input, instead of communicating.

    Yields the argument for ``update(wire=)``, and a list that collects the calls.
    """
    calls: list[MeanCall] = []

    def record(settings: MeanGradientsSettings, gradients: PyTree) -> None:
        inputs = [(path, gradient.shape) for path, gradient in leaves_with_paths(gradients)]
        calls.append(MeanCall(settings, inputs, set(map(id, jax.tree.leaves(gradients)))))

    wire = Wire(key, has_workers=has_workers, skip_mean=record)
    with _trace_identity(object()), providing_wire(lambda _: wire):
        yield wire, calls


class SentGradient(NamedTuple):
    """The workers' gradients of one weight, before they are averaged.

    Attributes:
      name: The name of their mean in the step's outcome.
      path: The path by which ``uncompressed=`` selects the weight.
      stacked: The gradients, with a leading worker dim; None if they are not compressed.
      spec: The partition spec in which each of them is sent.
    """

    name: str
    path: str
    stacked: jax.Array | None
    spec: P = P()


class Entries(NamedTuple):
    """For each entry of a gradient, whether it is lost, and its variance among the workers."""

    is_lost: Any
    variance: Any


def compute_limits(codec: Codec, usual_error: float) -> tuple[float, float]:
    """Returns the largest normal error of a gradient, and the largest normal share of lost entries.

    ``usual_error`` is the codec's error on independent, normally distributed gradients. Real ones
    have heavier tails and cancel a little, so that most reach two to four times that error.
    """
    # A sparse codec is meant to drop entries, and may drop all those of a weight.
    usual_error = 1.0 if codec.is_sparse else usual_error
    return max(0.1, 10 * usual_error), max(0.25, 3 * usual_error)


class ExchangeCheck:
    """The errors of a step's compressed means; there are none until they are measured.

    Args:
      mesh: The step's mesh.
      tolerance: The user's own limit for errors, which counts if it is higher than the codec's.

    Attributes:
      errors: The errors of each compressed gradient, by its name.
      suspects: The :class:`Entries` of each gradient whose errors exceed their limits.
      uncompressed: The paths of the weights that the user has exempted.
      not_compared: Notes on the codecs whose errors could not be measured.
    """

    def __init__(self, mesh: Mesh, tolerance: float | None = None) -> None:
        self._mesh = mesh
        self._tolerance = tolerance or 0.0
        self._paths: dict[str, str] = {}  # the name of a gradient → the path of its weight
        self._owner = ""
        self.errors: dict[str, ExchangeError] = {}
        self.suspects: dict[str, Entries] = {}
        self.uncompressed: list[str] = []
        self.not_compared: list[str] = []

    def advise(self) -> str:
        """Returns how to exempt the weights that a codec harms, or ``""`` if there are none."""
        harmed = [self._paths[name] for name, error in self.errors.items() if error.is_harmful]
        if not harmed:
            return ""
        argument = format_argument(list(dict.fromkeys(self.uncompressed + harmed)))
        return f"pass {argument} to {self._owner}, or standardize any numeric features"

    def measure_means(
        self,
        calls: Sequence[MeanCall],
        by_loss: Sequence[dict[GradientKey, SentGradient]],
        key: jax.Array,
    ) -> None:
        """Adds the errors of each ``mean_gradients`` that has a codec.

        Args:
          calls: The means in the user's code, in program order.
          by_loss: The gradients of each loss. A mean takes its inputs out of the first dict that
            has all of them.
          key: The random key of the exchange.
        """
        for call in calls:
            sent = _take_gradients(call, by_loss)
            # A reducer such as PowerSGD approximates the mean itself, so no error is too large.
            if not isinstance(split_feedback(call.settings.codec)[0], Codec):
                continue
            if not sent:
                self.not_compared.append("the codec's error, as its input is no compared gradient")
            self.measure("mean_gradients", call.settings, sent, key, {})

    def measure(
        self,
        owner: str,
        settings: MeanGradientsSettings,
        gradients: Sequence[SentGradient],
        key: jax.Array,
        received: Gradients,
    ) -> None:
        """Adds the errors of one mean.

        Args:
          owner: The function to which the user can pass ``uncompressed=``, for the advice.
          settings, gradients, key: The codec, its input, and its random key.
          received: The compressed means by name, if the step has returned them. If it is empty,
            they are computed from ``gradients``.
        """
        sent = {}
        specs = []
        for gradient in gradients:
            if is_selected(settings.uncompressed, gradient.path):
                self.uncompressed.append(gradient.path)
            elif gradient.stacked is not None:
                self._paths[gradient.name] = gradient.path
                sent[gradient.name] = gradient.stacked
                specs.append((gradient.name, gradient.spec))
        if not sent:
            return
        self._owner = owner
        codec, _ = split_feedback(settings.codec)
        assert isinstance(codec, Codec)
        with jax.set_mesh(None):
            arrays = convert_axis_types((sent, received, key))
            usual, numbers, entries = _exchange(
                self._mesh, codec, settings.topology, tuple(specs), *arrays
            )
        usual, numbers = jax.tree.map(float, to_host((usual, numbers)))
        limits = [max(x, self._tolerance) for x in compute_limits(codec, usual)]
        self.errors |= {path: ExchangeError(*numbers[path], *limits) for path in sent}
        for path in sent:
            # An infinite error is certainly harmful, and needs no further examination.
            if self.errors[path].is_harmful and math.isfinite(self.errors[path].error):
                self.suspects[path] = entries[path]


def _take_gradients(
    call: MeanCall, by_loss: Sequence[dict[GradientKey, SentGradient]]
) -> list[SentGradient]:
    for gradients in by_loss:
        if gradients.keys() >= set(call.inputs):
            return list(map(gradients.pop, call.inputs))
    return []


def _exchange(
    mesh: Mesh,
    codec: Codec,
    topology: str | None,
    specs: WireSpecs,
    gradients: Gradients,
    received: Gradients,
    key: jax.Array,
) -> tuple[jax.Array, dict[str, Any], dict[str, Entries]]:
    """Returns the error of random gradients, and the two results of :func:`_compare` by path."""
    region = WorkerRegion(mesh, WORKERS)
    other_axes = tuple(axis for axis in mesh.axis_names if axis != WORKERS)

    def on_worker(gradients: Gradients, received: Gradients, key: jax.Array) -> tuple[Any, ...]:
        def exchange(tree: PyTree, specs: WireSpecs) -> PyTree:
            wire = Wire(key, other_axes, specs, one_message=OneMessage())
            return exchange_mean(tree, (), WORKERS, codec, topology, wire)[0]

        own_key = jax.random.fold_in(key, jax.lax.axis_index(WORKERS))
        random = jax.random.normal(own_key, (_NUM_RANDOM_ENTRIES,), jnp.float32)
        (usual, _), _ = _compare(random, exchange(random, ()))
        received = received or exchange(gradients, specs)
        results = {path: _compare(x, received[path]) for path, x in gradients.items()}
        return usual, *({path: x[i] for path, x in results.items()} for i in range(2))

    def on_all_workers(*arguments: PyTree) -> tuple[Any, ...]:
        # `region.run` is a shard_map. A flag is True for an array with one slice per worker; no
        # result has that.
        flags = dict.fromkeys(gradients, True), dict.fromkeys(received, False), False
        results = 0, dict.fromkeys(gradients, (0, 0)), dict.fromkeys(gradients, Entries(0, 0))
        return region.run(on_worker, arguments, flags, jax.tree.map(bool, results))

    return jax.block_until_ready(jax.jit(on_all_workers)(gradients, received, key))


def _compare(own: jax.Array, received: jax.Array) -> tuple[tuple[jax.Array, jax.Array], Entries]:
    """Returns ``((relative error, share of lost entries), entries)``, on a worker."""
    own, received = own.astype(jnp.float32), received.astype(jnp.float32)
    exact = jax.lax.pmean(own, WORKERS)
    variance = jax.lax.pmean(jnp.square(own - exact), WORKERS)
    is_lost = find_lost(exact, received, jnp.sqrt(variance / (jax.lax.axis_size(WORKERS) - 1)))
    error, size = (jnp.sqrt(jnp.sum(jnp.square(x))) for x in (received - exact, exact))
    error = jnp.where(jnp.isnan(error), jnp.inf, error)  # A NaN would exceed no limit.
    share = jnp.sum(is_lost, dtype=float) / jnp.maximum(jnp.sum(exact != 0, dtype=float), 1)
    return (jnp.where(size > 0, error / size, 0), share), Entries(is_lost, variance)


def find_lost(exact: Any, received: Any, standard_error: Any) -> Any:
    """Marks the entries whose error is about as large as they are.

    An entry that is near zero by chance does not count: its error must also be comparable with the
    ``standard_error`` of the mean, which is how much it would differ for another batch.
    """
    error = abs(received - exact)
    return (exact != 0) & (error >= 0.9 * abs(exact)) & (error >= standard_error / 2)
