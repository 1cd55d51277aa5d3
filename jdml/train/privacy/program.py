"""The DP-SGD training step: sums clipped per-example gradients, adds noise, and runs the optimizer.

The Optax chain may do anything with a worker's gradient, including sending it, so each gradient
that it receives must already be private. It is either the noisy mean over all data-parallel
workers, or one worker's gradient with the full noise added (``Privacy.per_worker``).

A *sample* is one Poisson-sampled batch, padded to a fixed size; ``sample.present`` marks the real
examples. A tree of *flags* has True for each leaf that differs between workers.
"""

import functools
from typing import Any

import jax
import jax.numpy as jnp
import optax
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

from jdml._internals.errors import Failure, is_of_varying_types
from jdml._typing import PyTree
from jdml.compiler.gradient_passes.differentiation import (
    DifferentiatedLoss,
    GradientResult,
    Metrics,
    SharedInputs,
)
from jdml.compiler.gradient_passes.frozen import (
    filter_like_trainable,
    filter_trainable,
    unwrap_lookahead,
)
from jdml.sharding.batches.samples import resolve_sample_dims
from jdml.sharding.trees.divisibility import count_shards, entry_to_axes
from jdml.step.state.offload import fetch_from_host, send_to_host
from jdml.tracing.scopes import UPDATE_SCOPE
from jdml.train.privacy.clipping import NOT_FINITE, make_clipped_sum
from jdml.train.privacy.sampler import PoissonSample
from jdml.train.privacy.secret import SecretKeys, normal_noise
from jdml.train.privacy.settings import Privacy, reject_unsupported
from jdml.train.state import TrainState
from jdml.train.step.config import StepConfig
from jdml.train.step.layout import StateShardings
from jdml.train.step.loss.worker_weighting import average_worker_metrics
from jdml.train.step.loss.workers import run_on_workers
from jdml.train.step.program import StepProgram
from jdml.train.step.validate import check_batch


class PrivateProgram(StepProgram):
    """A step whose new state depends on the sample only through the noisy gradients."""

    def __init__(self, config: StepConfig, privacy: Privacy) -> None:
        super().__init__(config)
        self.privacy = privacy
        # Whether the workers' gradients are summed before the noise is added.
        self.sums_workers = not privacy.per_worker and config.num_workers > 1
        self.keys = SecretKeys("noise", privacy.insecure_seed)
        sizes = config.mesh.shape
        non_worker_axes = {axis for axis in sizes if sizes[axis] > 1} - set(
            entry_to_axes(config.workers)
        )
        # XLA's partitioner can abort if examples are sharded in a shard_map with two Auto axes.
        shards_examples = bool(non_worker_axes & set(config.batch_axes))
        may_abort = config.num_workers > 1 and len(non_worker_axes) > 1 and shards_examples
        reject_unsupported(
            {
                "in_backward": config.in_backward is not None,
                "model_state": config.model_state is not None,
                "skip_not_finite": config.skip_not_finite,
                "a pipeline": config.is_pipeline,
                "a codec of FSDP": config.rules is not None and config.rules.fsdp_codec is not None,
                "local_steps": config.local_steps and self.sums_workers,
                "mapping='shard_map'": config.mapping == "shard_map" and may_abort,
            }
        )

    def check_layout(self, layout: StateShardings) -> None:
        differ = self.sums_workers and any(jax.tree.leaves(layout.flags.params))
        reject_unsupported(
            {"dynamic_loss_scale": layout.scales_loss, "workers whose parameters differ": differ}
        )

    def check_call(self, state: TrainState) -> None:
        if isinstance(state.step, jax.core.Tracer):
            raise ValueError(
                "step: a private step cannot be called inside jit or scan, whose program would "
                "hold the secret and repeat the noise. Call it directly, or use steps_per_call."
            )

    def extra_args(self, frozen: tuple[Any, ...]) -> tuple[Any, ...]:
        return frozen, self.keys.take(self.num_keys)

    def extra_shapes(self, frozen: tuple[Any, ...]) -> tuple[Any, ...]:
        return frozen, jax.ShapeDtypeStruct((self.num_keys, 4), jnp.uint32)

    @property
    def passes_per_step(self) -> int:
        return 1  # make_clipped_sum loops over the micro-batches itself

    @property
    def num_keys(self) -> int:
        """Number of secret keys that a step takes: one for the loss, and one for each leaf."""
        return 1 + len(jax.tree.leaves(self.layout.flags.params))

    def get_unweighted_metrics(self) -> dict[str, PyTree]:
        return super().get_unweighted_metrics() | {NOT_FINITE: True}

    def step(
        self, state: TrainState, batch: PyTree, *extra_args: Any
    ) -> tuple[TrainState, Metrics]:
        """Runs one step on a ``PoissonSample``.

        ``extra_args`` are the frozen weights and the secret random keys, uint32 ``[num_keys, 4]``.
        """
        frozen, secret = extra_args
        # The host generates all keys, because on CPU repeatedly splitting such keys makes a step
        # take minutes. XOR with the step number gives each step of a call different keys.
        secret ^= state.step.astype(jnp.uint32)
        sums, losses, metrics, not_finite = self._clipped_sums(state, batch, frozen, secret[0])
        gradients = self._add_noise(sums, unwrap_lookahead(state.params), secret[1:])
        params, opt_state = self._apply_update(state, gradients)

        if self.config.local_steps:  # the mean over the workers is taken later
            metrics |= {"loss": losses, NOT_FINITE: not_finite * self.config.num_workers}
            metrics = jax.tree.map(lambda x: self.constrain(x, P(self.config.workers)), metrics)
        else:
            loss, metrics, _ = average_worker_metrics(losses, metrics)
            metrics |= {"loss": loss, NOT_FINITE: jnp.sum(not_finite)}
        metrics = self.learning_rate_metrics(opt_state) | metrics | self.chain_metrics(opt_state)
        opt_state = send_to_host(opt_state, self.layout.opt_shardings)
        return state._replace(step=state.step + 1, params=params, opt_state=opt_state), metrics

    def _clipped_sums(
        self,
        state: TrainState,
        sample: PoissonSample,
        frozen: tuple[jax.Array, ...],
        secret: jax.Array,
    ) -> GradientResult:
        """Runs ``make_clipped_sum`` on each worker. The results have a leading worker dim."""
        config, layout = self.config, self.layout
        # The dropout key must be secret too: adding an example can shift the others to positions
        # with different masks, which changes their gradients.
        key = jax.random.wrap_key_data(secret[:2], impl="threefry2x32")
        keys = jax.random.split(key, config.num_workers)
        loss = DifferentiatedLoss(config.loss_fn, layout.join, config.loss_takes_state)
        clipped_sum = make_clipped_sum(
            functools.partial(self.loss.call_loss, loss, mapped=config.batch_axes),
            self.privacy.clip_norm,
            tuple(axis for axis in config.batch_axes if config.mesh.shape[axis] > 1),
            frozenset(axis for axis in config.all_batch_axes if config.mesh.shape[axis] > 1),
        )

        def run_worker(
            params: PyTree, _: PyTree, sample: PoissonSample, key: jax.Array, shared: SharedInputs
        ) -> GradientResult:
            def compute_sum(weights: PyTree, sample: PoissonSample) -> GradientResult:
                return clipped_sum(weights[0], (), sample, key, shared._replace(frozen=weights[1]))

            specs = jax.tree.leaves((layout.param_specs, layout.frozen_specs))
            weights, dims = (params, shared.frozen), resolve_sample_dims("step", sample, 1)
            call = self.loss.stage.activations.call
            return call(compute_sum, weights, sample, specs=specs, sample_dims=dims)

        sample = self._split_micro_batches(sample)
        # Skip the micro-batches that are padding on all workers. Agreeing on their number takes
        # communication, so local steps run all of them.
        num_used = None if config.local_steps else jnp.sum(jnp.any(sample.present, axis=(0, 2)))
        arguments = (
            state.params,
            (),
            sample,
            keys,
            SharedInputs(None, frozen, num_micro_batches=num_used),
        )
        try:
            flags = layout.weight_flags
            return run_on_workers(config, run_worker, arguments, flags, mapped=config.batch_axes)
        except Exception as error:
            # JAX cannot infer the types in a shard_map under two sharded vmaps.
            may_be_vmap = config.num_workers > 1 and config.mapping != "shard_map"
            nested = may_be_vmap and bool(config.batch_axes)
            reject_unsupported({"experts or a shard_map": nested and is_of_varying_types(error)})
            raise

    def _add_noise(self, sums: PyTree, params: PyTree, secret: jax.Array) -> PyTree:
        """Returns the noisy mean gradient from ``sums[workers, ...]``, or one for each worker."""
        config, layout = self.config, self.layout
        privacy = self.privacy
        totals, treedef = jax.tree.flatten(sums)
        specs = jax.tree.leaves(filter_like_trainable(unwrap_lookahead(layout.zero_specs), params))
        scale = 1 / privacy.expected_batch_size
        if self.sums_workers:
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
            self.constrain((x + deviation * noise) * scale, spec)
            for x, noise, spec in zip(totals, normal_noise(secret, shapes), specs, strict=True)
        ]
        return optax.tree.cast_like(jax.tree.unflatten(treedef, noisy), filter_trainable(params))

    def _apply_update(self, state: TrainState, gradients: PyTree) -> tuple[PyTree, PyTree]:
        """Returns the new parameters and optimizer state. The optimizer does not see the loss."""
        flags = (self.layout.flags.params, self.layout.flags.opt_state)
        update = functools.partial(self.chain.update, skip_ignored=True, averaged=self.sums_workers)
        opt_state = fetch_from_host(state.opt_state, self.layout.opt_shardings)
        key = jax.random.fold_in(state.key, state.step)
        try:
            with jax.named_scope(UPDATE_SCOPE):
                return self.config.region.run(
                    self.distribute_update(update, self.layout.opt_specs),
                    (gradients, state.params, opt_state, None, key),
                    (jax.tree.map(lambda _: not self.sums_workers, gradients), *flags, None, False),
                    flags,
                    updated=(1, 2),
                )
        except TypeError as error:
            reject_unsupported(
                {"a chain that reads the loss": Failure.LACKS_LOSS_VALUE.matches(error)}
            )
            raise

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
                x = self.constrain(x, P((*entry_to_axes(config.workers), *batch_axes)))
                x = jax.vmap(lambda examples, order: examples[order])(x, order)
            x = x.reshape(workers, shards_per_worker, num_micro_batches, -1, *rest).swapaxes(1, 2)
            x = x.reshape(workers, num_micro_batches, -1, *rest)
            return self.constrain(x, P(config.workers, None, batch_axes or None))

        return jax.tree.map(split, sample)
