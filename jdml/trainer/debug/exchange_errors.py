"""Measures what the codec of ``mean_gradients`` does to the workers' gradients of one step.

The gradients go through the chain's own exchange, in the step's layout but without a residual, and
the result is compared with their exact mean. Two kinds of harm exceed a codec's usual error:

- The workers' gradients cancel, as before a BatchNorm. Each worker's rounding error is then large
  compared with the mean, which shows in the *error* of the whole gradient.
- One entry sets the scale of a block, and the small entries beside it are *lost*. They hardly
  affect the norm of the error, but Adam would have scaled them up to full steps.

:mod:`.harmful_errors` then rules out the errors that do not matter.
"""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.interpreters.partial_eval import dce_jaxpr

from jdml._typing import PyTree
from jdml.aggregate.description import MethodDescription, MethodInit, recording_inits, standing_in
from jdml.aggregate.mean_gradients import MeanGradientsSettings
from jdml.communicate import Wire
from jdml.communicate.codecs import Codec
from jdml.communicate.compression import split_feedback
from jdml.communicate.exchange import exchange_mean, has_masks
from jdml.communicate.uncompressed import is_selected
from jdml.sharding.explicit import convert_axis_types
from jdml.sharding.host_arrays import to_host
from jdml.sharding.paths import leaves_with_paths
from jdml.train import TrainState
from jdml.train.step.assembly import WORKERS
from jdml.train.step.chain import WireSpecs
from jdml.train.step.frozen import filter_trainable
from jdml.train.step.loss.gradients import Metrics
from jdml.train.step.program import GradientReportingProgram
from jdml.trainer.compilation.step import BuiltStep
from jdml.trainer.debug.verification import ExchangeError

_NUM_RANDOM_ENTRIES = 2**14
"""The length of the random gradients, which gives the usual error to within a few percent."""


class CompressedMean(NamedTuple):
    """A ``mean_gradients`` with a codec.

    Attributes:
      codec: The codec, without error feedback.
      topology: The user's topology, if any.
      compressed, uncompressed: The paths of the weights that it sends with and without the codec.
    """

    codec: Codec
    topology: str | None
    compressed: list[str]
    uncompressed: list[str]


class Entries(NamedTuple):
    """For each entry of a gradient, whether it is lost, and its variance among the workers."""

    is_lost: Any
    variance: Any


class WorkerGradientsProgram(GradientReportingProgram):
    """A step that also returns each worker's gradients, as the metric ``WORKERS_KEY``."""

    WORKERS_KEY = "jdml.worker_gradients"

    def _finish_step(
        self, old: TrainState, new: TrainState, gradients: PyTree, loss: jax.Array, metrics: Metrics
    ) -> tuple[TrainState, Metrics]:
        state, metrics = super()._finish_step(old, new, gradients, loss, metrics)
        return state, metrics | {self.WORKERS_KEY: gradients}


def compute_limits(codec: Codec, usual_error: float) -> tuple[float, float]:
    """Returns the largest normal error of a gradient, and the largest normal share of lost entries.

    ``usual_error`` is the codec's error on independent, normally distributed gradients. Real ones
    have heavier tails and cancel a little, so that most reach two to four times that error.
    """
    # A sparse codec is meant to drop entries, and may drop all those of a weight.
    usual_error = 1.0 if codec.is_sparse else usual_error
    return max(0.1, 10 * usual_error), max(0.25, 3 * usual_error)


def has_compressed_mean(planned: BuiltStep) -> bool:
    """Checks, without tracing, whether several workers send plain gradients through a codec."""
    has_codec = any(_has_codec(x.description) for x in planned.step.methods)
    return has_codec and planned.mesh.shape[WORKERS] > 1 and planned.task.options.privacy is None


def find_compressed_means(planned: BuiltStep) -> list[CompressedMean]:
    """Lists the chain's ``mean_gradients`` with a codec, wherever they are nested.

    Weights whose gradients the chain ignores are left out. So are reducers such as PowerSGD, which
    approximate the mean itself, so that no error is too large for them.
    """
    if not has_compressed_mean(planned):
        return []
    layout = planned.step.program.layout
    chain, means = layout.traced.chain, []

    def on_worker(params: PyTree) -> None:
        trained = filter_trainable(params)
        with recording_inits() as calls:
            opt_state = chain.init_state(params)

        def update(gradients: PyTree) -> PyTree:
            with standing_in(lambda _, updates: updates):
                return chain.update(gradients, params, opt_state, jnp.zeros(()), jax.random.key(0))

        leaves = leaves_with_paths(trained)
        is_used = [True] * len(leaves)
        if has_masks(opt_state):
            jaxpr = jax.make_jaxpr(update)(trained).jaxpr
            is_used = dce_jaxpr(jaxpr, [True] * len(jaxpr.outvars))[1]
        # A method may see short paths, or only some of the weights, but it gets the same arrays.
        paths = {id(x): path for (path, x), used in zip(leaves, is_used, strict=True) if used}
        for call in (x for x in calls if _has_codec(x.description)):
            compression, topology, selector = _get_settings(call)
            sent = [paths[id(x)] for x in jax.tree.leaves(call.params) if id(x) in paths]
            exempt = [path for path in sent if is_selected(selector, path)]
            compressed = [path for path in sent if path not in exempt]
            if isinstance(codec := split_feedback(compression)[0], Codec) and compressed:
                means.append(CompressedMean(codec, topology, compressed, exempt))

    arguments = (layout.traced.shapes,)
    chain.region.trace(on_worker, arguments, jax.tree.map(lambda _: False, arguments))
    return means


def _has_codec(method: MethodDescription) -> bool:
    return method.name == "mean_gradients" and method.settings.get("codec") is not None


def _get_settings(call: MethodInit) -> MeanGradientsSettings:
    """Returns the arguments of a ``mean_gradients``; its description has only their names."""
    found: list[MeanGradientsSettings] = []
    wire = Wire(None, skip_mean=lambda settings, _: found.append(settings))
    call.method.update(call.params, call.state, wire=wire)
    return found[0]


class ExchangeCheck:
    """The errors of a step's compressed means; there are none before :meth:`measure`.

    Args:
      planned: The step.
      tolerance: The user's own limit for errors, which counts if it is higher than the codec's.

    Attributes:
      means: The step's ``mean_gradients`` with a codec.
      errors: The errors of each compressed gradient, by path.
      suspects: The entries of the gradients whose errors exceed the limit.
    """

    def __init__(self, planned: BuiltStep, tolerance: float | None) -> None:
        self._planned, self._tolerance = planned, tolerance or 0.0
        self.means = find_compressed_means(planned)
        self.errors: dict[str, ExchangeError] = {}
        self.suspects: dict[str, Entries] = {}

    def measure(self, gradients: PyTree, key: jax.Array) -> None:
        """Exchanges the gradients, which have a worker dim, with the optimizer's random key."""
        by_path = dict(leaves_with_paths(gradients))
        for mean in self.means:
            sent = {path: by_path[path] for path in mean.compressed}
            with jax.set_mesh(None):
                arguments = convert_axis_types((sent, key))
                usual, numbers, entries = _exchange(self._planned, mean, *arguments)
            usual, numbers = jax.tree.map(float, to_host((usual, numbers)))
            limits = [max(x, self._tolerance) for x in compute_limits(mean.codec, usual)]
            self.errors |= {path: ExchangeError(*numbers[path], *limits) for path in sent}
            self.suspects |= {path: entries[path] for path in sent if self.errors[path].is_harmful}


def _exchange(
    planned: BuiltStep, mean: CompressedMean, gradients: dict[str, jax.Array], key: jax.Array
) -> tuple[jax.Array, dict[str, Any], dict[str, Entries]]:
    """Returns the error of random gradients, and the two results of :func:`_compare` by path."""
    chain = planned.step.program.chain
    other_axes = tuple(axis for axis in planned.mesh.axis_names if axis != WORKERS)

    def on_worker(gradients: dict[str, jax.Array], key: jax.Array) -> tuple[Any, ...]:
        def exchange(tree: PyTree, specs: WireSpecs) -> PyTree:
            wire = Wire(key, other_axes, specs, one_message=chain.one_message)
            return exchange_mean(tree, (), WORKERS, mean.codec, mean.topology, wire)[0]

        own_key = jax.random.fold_in(key, jax.lax.axis_index(WORKERS))
        random = jax.random.normal(own_key, (_NUM_RANDOM_ENTRIES,), jnp.float32)
        (usual, _), _ = _compare(random, exchange(random, ()))
        received = exchange(gradients, chain.wire_specs)
        results = {path: _compare(x, received[path]) for path, x in gradients.items()}
        return usual, *({path: x[i] for path, x in results.items()} for i in range(2))

    def on_all_workers(*arguments: PyTree) -> tuple[Any, ...]:
        flags = dict.fromkeys(gradients, True), False
        results = 0, dict.fromkeys(gradients, (0, 0)), dict.fromkeys(gradients, Entries(0, 0))
        return chain.region.run(on_worker, arguments, flags, jax.tree.map(bool, results))

    return jax.block_until_ready(jax.jit(on_all_workers)(gradients, key))


def _compare(own: jax.Array, received: jax.Array) -> tuple[tuple[jax.Array, jax.Array], Entries]:
    """Returns ``((relative error, share of lost entries), entries)``, on a worker."""
    own, received = own.astype(jnp.float32), received.astype(jnp.float32)
    exact = jax.lax.pmean(own, WORKERS)
    variance = jax.lax.pmean(jnp.square(own - exact), WORKERS)
    is_lost = find_lost(exact, received, jnp.sqrt(variance / (jax.lax.axis_size(WORKERS) - 1)))
    error, size = (jnp.sqrt(jnp.sum(jnp.square(x))) for x in (received - exact, exact))
    share = jnp.sum(is_lost, dtype=float) / jnp.maximum(jnp.sum(exact != 0, dtype=float), 1)
    return (jnp.where(size > 0, error / size, 0), share), Entries(is_lost, variance)


def find_lost(exact: Any, received: Any, standard_error: Any) -> Any:
    """Marks the entries whose error is about as large as they are.

    An entry that is near zero by chance does not count: its error must also be comparable with the
    ``standard_error`` of the mean, which is how much it would differ for another batch.
    """
    error = abs(received - exact)
    return (exact != 0) & (error >= 0.9 * abs(exact)) & (error >= standard_error / 2)
