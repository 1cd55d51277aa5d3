"""The gradient of DP-SGD: the sum of clipped per-example gradients, with noise.

The Optax chain may do anything with a worker's gradient, including sending it, so each gradient
that it receives must already be private. It is either the noisy mean over all workers, or one
worker's gradient with the full noise added (``Privacy.per_worker``).

A *sample* is one Poisson-sampled batch, padded to a fixed size; ``sample.present`` marks the real
examples.
"""

import functools

import jax
import jax.numpy as jnp
import optax
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

from jdml._internals.errors import is_of_varying_types
from jdml._typing import PyTree
from jdml.compiler.gradient_passes.differentiation import (
    DifferentiatedLoss,
    GradientResult,
    LossWeights,
)
from jdml.compiler.gradient_passes.frozen import filter_trainable
from jdml.sharding.batches.samples import resolve_sample_dims
from jdml.sharding.trees.divisibility import count_shards, entry_to_axes
from jdml.step.build.gradients.batch import check_batch, constrain_on
from jdml.step.build.gradients.config import GradientConfig
from jdml.step.build.gradients.interface import Gradient, GradientInputs, Gradients, WeightLayout
from jdml.step.build.gradients.loss_gradient import LossGradient
from jdml.step.build.gradients.worker_map import run_on_workers
from jdml.train.privacy.clipping import make_clipped_sum
from jdml.train.privacy.sampler import PoissonSample
from jdml.train.privacy.secret import normal_noise
from jdml.train.privacy.settings import Privacy, reject_unsupported
from jdml.train.step.config import StepConfig


def check_private_config(config: StepConfig, privacy: Privacy) -> None:
    """Raises ``ValueError`` for an option that does not work with privacy."""
    large_axes = {axis for axis, size in config.mesh.shape.items() if size > 1}
    non_worker_axes = large_axes - set(entry_to_axes(config.workers))
    # XLA's partitioner can abort if examples are sharded in a shard_map with two Auto axes.
    shards_examples = bool(non_worker_axes & set(config.batch_axes))
    may_abort = config.num_workers > 1 and len(non_worker_axes) > 1 and shards_examples
    reject_unsupported(
        {
            "in_backward": config.in_backward,
            "model_state": config.model_state is not None,
            "skip_not_finite": config.skip_not_finite,
            "a pipeline": config.is_pipeline,
            "a codec of FSDP": config.rules is not None and config.rules.fsdp_codec is not None,
            "local_steps": config.local_steps and _sums_workers(config, privacy),
            "mapping='shard_map'": config.mapping == "shard_map" and may_abort,
        }
    )


def _sums_workers(config: GradientConfig, privacy: Privacy) -> bool:
    """Checks whether the workers' gradients are summed before the noise is added."""
    return not privacy.per_worker and config.num_workers > 1


class PrivateGradient(Gradient):
    """The noisy gradient of a ``PoissonSample``.

    ``inputs.secret`` is uint32 ``[keys, 4]``: one random key for the loss, and one for each leaf.
    The host generates them all, because on CPUs repeatedly splitting such keys takes minutes.
    """

    def __init__(
        self, config: GradientConfig, layout: WeightLayout, privacy: Privacy, scales_loss: bool
    ) -> None:
        self.config = config
        self.loss = LossGradient(config, layout)
        self._layout = layout
        self._privacy = privacy
        self._sums_workers = _sums_workers(config, privacy)
        differ = self._sums_workers and layout.weights_differ
        reject_unsupported(
            {"dynamic_loss_scale": scales_loss, "workers whose parameters differ": differ}
        )

    def __call__(self, inputs: GradientInputs) -> Gradients:
        result = self._compute_clipped_sums(inputs)
        gradients = self._add_noise(result.gradients, inputs.weights.params, inputs.secret[1:])
        return result.replace(gradients=gradients, form="mean" if self._sums_workers else "final")

    def _compute_clipped_sums(self, inputs: GradientInputs) -> Gradients:
        """Returns each worker's sum of clipped gradients."""
        config = self.config
        # The dropout key must be secret too: adding an example can shift the others to positions
        # with different masks, which changes their gradients.
        key = jax.random.wrap_key_data(inputs.secret[0, :2], impl="threefry2x32")
        keys = jax.random.split(key, config.num_workers)
        sample = self._split_micro_batches(inputs.batch)
        # Skip the micro-batches that are padding on all workers. Agreeing on their number takes
        # communication, so local steps run all of them.
        num_used = None if config.local_steps else jnp.sum(jnp.any(sample.present, axis=(0, 2)))
        arguments = inputs.weights, sample, keys, num_used
        flags = self._layout.per_worker
        try:
            return run_on_workers(
                config, self._on_worker, arguments, flags, mapped=config.batch_axes
            )
        except Exception as error:
            # JAX cannot infer the types in a shard_map under two sharded vmaps.
            may_be_vmap = config.num_workers > 1 and config.mapping != "shard_map"
            nested = may_be_vmap and bool(config.batch_axes)
            reject_unsupported({"experts or a shard_map": nested and is_of_varying_types(error)})
            raise

    def _on_worker(
        self,
        weights: LossWeights,
        sample: PoissonSample,
        key: jax.Array,
        num_used: jax.Array | None,
    ) -> Gradients:
        config = self.config
        clipped_sum = make_clipped_sum(
            self._differentiate_example,
            self._privacy.clip_norm,
            tuple(axis for axis in config.batch_axes if config.mesh.shape[axis] > 1),
            frozenset(axis for axis in config.all_batch_axes if config.mesh.shape[axis] > 1),
        )
        return self.loss.activations.call(
            functools.partial(clipped_sum, key=key, num_used=num_used),
            weights,
            sample,
            specs=self.loss.specs,
            sample_dims=resolve_sample_dims("step", sample, 1),
        )

    def _differentiate_example(
        self, weights: LossWeights, example: PyTree, key: jax.Array
    ) -> GradientResult:
        config, call = self.config, self.loss.call
        call.check_writes(weights, example, key)
        loss = DifferentiatedLoss(call.loss_fn, self._layout.join, config.loss_takes_state)
        return call(loss, weights, example, key, None)

    def _add_noise(self, sums: PyTree, params: PyTree, secret: jax.Array) -> PyTree:
        """Returns the noisy mean gradient from ``sums[workers, ...]``, or one for each worker."""
        config, privacy = self.config, self._privacy
        totals, treedef = jax.tree.flatten(sums)
        specs = jax.tree.leaves(self._layout.gradient_specs)
        scale = 1 / privacy.expected_batch_size
        if self._sums_workers:
            totals = [jnp.sum(x, axis=0) for x in totals]
        else:
            specs = [P(config.workers, *spec) for spec in specs]
            scale = scale * config.num_workers
        shapes = [
            jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=NamedSharding(config.mesh, spec))
            for x, spec in zip(totals, specs, strict=True)
        ]
        deviation = privacy.noise_multiplier * privacy.clip_norm
        noisy = [
            constrain_on(config.mesh, (x + deviation * noise) * scale, spec)
            for x, noise, spec in zip(totals, normal_noise(secret, shapes), specs, strict=True)
        ]
        return optax.tree.cast_like(jax.tree.unflatten(treedef, noisy), filter_trainable(params))

    def _split_micro_batches(self, sample: PoissonSample) -> PoissonSample:
        """Reshapes ``[size, ...]`` to ``[workers, micro-batches, examples, ...]``, padding last."""
        config = self.config
        if not isinstance(sample, PoissonSample):
            raise ValueError(
                f"step: the batch is a {type(sample).__name__}, but a private step takes a "
                "PoissonSample, because ε does not hold for shuffled batches. Use PoissonSampler."
            )
        sample = jax.tree.map(jnp.asarray, sample)
        sizes = {x.shape[:1] for x in jax.tree.leaves(sample.rows)}
        if sample.present.dtype != bool or sizes != {sample.present.shape}:
            raise ValueError(
                f"step: present is {sample.present.dtype}{list(sample.present.shape)}, and the "
                f"rows' shapes begin with {sorted(sizes)}; expected one bool for each row."
            )
        workers = config.num_workers
        num_micro_batches = config.accumulate
        batch_axes = config.batch_axes
        shards_per_worker = count_shards(batch_axes, config.mesh)
        check_batch(sample, config.mesh, config.workers, num_micro_batches, batch_axes)
        # Sort each device's real examples first, so that padding fills entire micro-batches.
        order = jnp.argsort(~sample.present.reshape(workers * shards_per_worker, -1), axis=1)

        def split(x: jax.Array) -> jax.Array:
            rest = x.shape[1:]
            x = x.reshape(*order.shape, *rest)
            if num_micro_batches > 1:
                x = constrain_on(config.mesh, x, P((*entry_to_axes(config.workers), *batch_axes)))
                x = jax.vmap(lambda examples, order: examples[order])(x, order)
            x = x.reshape(workers, shards_per_worker, num_micro_batches, -1, *rest).swapaxes(1, 2)
            x = x.reshape(workers, num_micro_batches, -1, *rest)
            return constrain_on(config.mesh, x, P(config.workers, None, batch_axes or None))

        return jax.tree.map(split, sample)
