"""Measures what the codec of ``mean_gradients`` does to the workers' gradients of one step.

*Workers* are data-parallel replicas, and a *codec* is the lossy format in which they send their
gradients. ``verify`` repeats that compressed all-reduce with the step's shardings but without error
feedback, and compares it with the exact mean. Two kinds of harm exceed a codec's usual error:

- The workers' gradients cancel, as before a BatchNorm. Each worker's rounding error is then large
  compared with the mean, which shows in the *error* of the whole gradient.
- One entry sets the scale of a block, and the small entries beside it are *lost*. They hardly
  affect the norm of the error, but Adam would have scaled them up to full steps.

:mod:`.harmful_errors` then rules out the errors that do not matter.
"""

import math
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.sharding import Mesh

from jdml._typing import PyTree
from jdml.communicate import Wire
from jdml.communicate.codecs import Codec
from jdml.communicate.exchange import exchange_mean
from jdml.communicate.wire import OneMessage
from jdml.sharding.mesh import WORKERS
from jdml.sharding.multihost.arrays import to_host
from jdml.sharding.user_mesh.explicit import convert_axis_types
from jdml.step.verify.outcome import Gradients
from jdml.step.verify.result import ExchangeError, advise_on_harm
from jdml.step.workers.chain import WireSpecs
from jdml.step.workers.region import WorkerRegion

_NUM_RANDOM_ENTRIES = 2**14
"""The length of the random gradients, which gives the usual error to within a few percent."""


class CompressedMean(NamedTuple):
    """A ``mean_gradients`` with a codec, or the ``codec=`` of ``jdml.jit``.

    Attributes:
      codec: The codec, without error feedback.
      topology: The all-reduce algorithm, if the user has chosen one.
      compressed, uncompressed: The paths of the weights that it sends with and without the codec.
      specs: The partition spec in which each gradient is sent.
      one_message: Lets two workers use a single all-gather, as they do in the step.
      owner: The function to which the user can pass ``uncompressed=``, for the advice.
    """

    codec: Codec
    topology: str | None
    compressed: list[str]
    uncompressed: list[str]
    specs: WireSpecs = ()
    one_message: OneMessage = OneMessage()
    owner: str = "mean_gradients"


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
    """

    def __init__(self, mesh: Mesh, tolerance: float | None = None) -> None:
        self._mesh = mesh
        self._tolerance = tolerance or 0.0
        self._paths: dict[str, str] = {}  # the name of a gradient → the path of its weight
        self._owner = ""
        self.errors: dict[str, ExchangeError] = {}
        self.suspects: dict[str, Entries] = {}
        self.uncompressed: list[str] = []

    def advise(self) -> str:
        """Returns how to exempt the weights that a codec harms, or ``""`` if there are none."""
        harmed = [self._paths[name] for name, error in self.errors.items() if error.is_harmful]
        if not harmed:
            return ""
        return advise_on_harm(list(dict.fromkeys(self.uncompressed + harmed)), self._owner)

    def measure(
        self,
        mean: CompressedMean,
        sent: Gradients,
        key: jax.Array,
        received: Gradients | None = None,
    ) -> None:
        """Adds the errors of one mean.

        Args:
          mean: The codec, and the weights that it compresses.
          sent: The workers' gradients of these weights by name, in the same order, and with a
            leading worker dim.
          key: The random key of the exchange.
          received: The compressed means, if the step has returned them; otherwise they are
            computed from ``sent``.
        """
        self.uncompressed += mean.uncompressed
        if not sent:
            return
        self._paths.update(zip(sent, mean.compressed, strict=True))
        self._owner = mean.owner
        with jax.set_mesh(None):
            arrays = convert_axis_types((sent, received or {}, key))
            usual, numbers, entries = _exchange(self._mesh, mean, *arrays)
        usual, numbers = jax.tree.map(float, to_host((usual, numbers)))
        limits = [max(x, self._tolerance) for x in compute_limits(mean.codec, usual)]
        self.errors |= {path: ExchangeError(*numbers[path], *limits) for path in sent}
        for path in sent:
            # An infinite error is certainly harmful, and needs no further examination.
            if self.errors[path].is_harmful and math.isfinite(self.errors[path].error):
                self.suspects[path] = entries[path]


def _exchange(
    mesh: Mesh, mean: CompressedMean, gradients: Gradients, received: Gradients, key: jax.Array
) -> tuple[jax.Array, dict[str, Any], dict[str, Entries]]:
    """Returns the error of random gradients, and the two results of :func:`_compare` by path."""
    region = WorkerRegion(mesh, WORKERS)
    other_axes = tuple(axis for axis in mesh.axis_names if axis != WORKERS)

    def on_worker(gradients: Gradients, received: Gradients, key: jax.Array) -> tuple[Any, ...]:
        def exchange(tree: PyTree, specs: WireSpecs) -> PyTree:
            wire = Wire(key, other_axes, specs, one_message=mean.one_message)
            return exchange_mean(tree, (), WORKERS, mean.codec, mean.topology, wire)[0]

        own_key = jax.random.fold_in(key, jax.lax.axis_index(WORKERS))
        random = jax.random.normal(own_key, (_NUM_RANDOM_ENTRIES,), jnp.float32)
        (usual, _), _ = _compare(random, exchange(random, ()))
        received = received or exchange(gradients, mean.specs)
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
