"""The reference for ``Trainer.verify``: one step of an ordinary single-device training loop.

It differentiates the user's loss with ``nnx.grad`` or ``jax.grad``, and applies the user's Optax
chain. Any ``mean_gradients`` is skipped, because one device already has the full gradient.

To be an independent check, it shares only two things with the Trainer's step: rebuilding the model
from arrays, and selecting the loss's arguments. It must not use ``ModelLoss``, ``make_step`` or the
step's adapted optimizer. If the user's code needs its own mesh, with other axis names or types than
jdml's, it is differentiated on that mesh, and only the resulting trace is translated.
"""

import dataclasses
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from flax import nnx
from jax.interpreters.partial_eval import dce_jaxpr

from jdml._typing import PyTree
from jdml.compiler.gradient_passes.differentiation import mix_into_keys
from jdml.compiler.gradient_passes.fp8_scales import get_fp8_scales
from jdml.sharding.batches.counts import split_count
from jdml.sharding.batches.samples import resolve_sample_dims
from jdml.sharding.mesh import WORKERS
from jdml.sharding.paths import as_pytree, holds_modules, leaves_with_paths, replace_leaves
from jdml.step.capture.model_structure import ModelStructure
from jdml.step.verify.exchange_errors import GradientKey, MeanCall, skipping_means
from jdml.step.verify.outcome import StepOutcome
from jdml.step.verify.step_under_test import ReferenceInputs
from jdml.train.loss_scale import DynamicLossScaleState
from jdml.train.step.consensus import mean_over_dim_0
from jdml.train.task.loss_call import LossExtras, LossResults
from jdml.train.task.optimizer import OptimizerCall
from jdml.train.task.user_mesh.model_tracer import ModelTracer


class OtherInputs(NamedTuple):
    """What the reference needs beside the weights and the batch.

    Attributes:
      state: The model's other arrays.
      opt_state: The leaves of the optimizer state; none before the first step.
      keys: The loss's random key for each worker.
      update_key: The optimizer's random key.
      scale: The step's loss scale, or 1.
      extras: The step number and the moving average, if the loss takes them.
    """

    state: PyTree
    opt_state: list[jax.Array]
    keys: jax.Array
    update_key: jax.Array
    scale: Any
    extras: LossExtras


@dataclasses.dataclass(frozen=True, eq=False)
class TrainerReference:
    """A callable that computes the expected outcome of one training step.

    Attributes:
      structure: Rebuilds the model from arrays.
      loss_fn: Calls the user's loss with ``(model, batch, key, extras)``.
      tracer: Traces the loss and its gradient on the user's mesh, if they need that.
      trained: The shapes of the trained parameters, with None for the others.
      optimizer: The user's chain; None skips the update.
      num_workers: The number of *workers* to emulate with ``vmap``: data-parallel replicas that
        each compute a loss on their shard of the batch. None for a single global loss.
      sample_dims: The batch dimension of each leaf of the batch.
    """

    structure: ModelStructure
    loss_fn: Callable[[Any, PyTree, jax.Array, LossExtras], LossResults]
    tracer: ModelTracer
    trained: PyTree
    optimizer: OptimizerCall | None
    num_workers: int | None
    sample_dims: PyTree

    def __call__(self, start: ReferenceInputs) -> StepOutcome:
        # There are offsets only when `verify` measures the loss's curvature along some weights.
        weights = dict(leaves_with_paths(start.weights))
        moved = {
            path: weights[path] + x.astype(weights[path].dtype) for path, x in start.offsets.items()
        }
        start = start._replace(weights=replace_leaves(start.weights, moved))
        if self.num_workers is None:
            outcome = self._differentiate(
                start, start.others.state, start.batch, start.others.keys[0]
            )
        else:
            outcome = self._average_over_workers(start, self.num_workers)
        metrics = dict(leaves_with_paths(split_count(outcome.metrics)[0]))
        return outcome._replace(metrics=metrics, weights=self._apply_optimizer(start, outcome))

    def _differentiate(
        self, start: ReferenceInputs, state: PyTree, batch: PyTree, key: jax.Array
    ) -> StepOutcome:
        """Returns the outcome before the optimizer update.

        Its ``weights`` and ``state`` include any changes that the loss made to the model. Its
        gradients are still multiplied by the loss scale.
        """
        others = key, start.others.extras, start.others.scale
        return self.tracer.call_model(self._call_grad, start.weights, state, batch, *others)

    def _call_grad(
        self,
        params: PyTree,
        state: PyTree,
        batch: PyTree,
        key: jax.Array,
        extras: LossExtras,
        scale: jax.Array,
    ) -> StepOutcome:
        trained = _select_leaves(params, self.trained)

        def objective(model: Any) -> tuple[jax.Array, Any]:
            loss, metrics, returned_model = self.loss_fn(model, batch, key, extras)
            arrays = dict(
                leaves_with_paths(as_pytree(model if returned_model is None else returned_model))
            )
            state_and_weights = (
                dict(leaves_with_paths(replace_leaves(x, arrays))) for x in (state, params)
            )
            outcome = StepOutcome(loss, metrics, {}, *state_and_weights)
            return scale * jnp.float32(loss), jax.tree.map(jnp.asarray, outcome)

        if holds_modules(model := self.structure.merge(params, state)):
            wanted = nnx.DiffState(0, lambda keys, _: "/".join(map(str, keys)) in trained)
            gradients, outcome = nnx.compat.grad(objective, argnums=wanted, has_aux=True)(model)
            return outcome._replace(gradients=dict(leaves_with_paths(gradients)))

        def array_objective(trained: PyTree, scales: PyTree) -> tuple[jax.Array, Any]:
            return objective(
                self.structure.merge(replace_leaves(params, trained), replace_leaves(state, scales))
            )

        # The "gradient" of an fp8 scale is its new value.
        differentiate = jax.grad(array_objective, (0, 1), has_aux=True)
        (gradients, scales), outcome = differentiate(trained, get_fp8_scales(state))
        return outcome._replace(gradients=gradients, state=outcome.state | scales)

    def _average_over_workers(self, start: ReferenceInputs, count: int) -> StepOutcome:
        """Averages the outcomes of ``count`` batch shards, each with its worker's random keys."""
        leaves, structure = jax.tree.flatten(start.batch)
        dims = resolve_sample_dims("verify", start.batch, self.sample_dims)
        shards = [
            jnp.stack([x] * count if dim is None else jnp.split(x, count, dim))
            for x, dim in zip(leaves, dims, strict=True)
        ]

        def on_worker(shard: list[jax.Array], key: jax.Array) -> StepOutcome:
            state = mix_into_keys(key, start.others.state) if count > 1 else start.others.state
            outcome = self._differentiate(start, state, jax.tree.unflatten(structure, shard), key)
            weight = split_count(outcome.metrics)[1]  # Its examples or tokens, from `with_count`.
            weight = jnp.float32(1 if weight is None else weight)
            share = weight / jax.lax.pmean(weight, WORKERS)
            # outcome[:3] is (loss, metrics, gradients).
            weighted = jax.tree.map(lambda x: x.astype(jnp.float32) * share, outcome[:3])
            return StepOutcome(*weighted, outcome.state, {})  # type: ignore[call-arg]

        outcomes = jax.vmap(on_worker, axis_name=WORKERS)(shards, start.others.keys[:count])
        return jax.tree.map(mean_over_dim_0, outcomes)

    def _apply_optimizer(
        self, start: ReferenceInputs, outcome: StepOutcome
    ) -> dict[str, jax.Array]:
        """Returns the weights after an update with the gradients of the Trainer's step."""
        if (optimizer := self.optimizer) is None:
            return {}
        trained = _select_leaves(start.weights, self.trained)
        opt_state = _restore(optimizer.tx.init(self._optimizer_view(trained)), start.others)
        params = self._optimizer_view(outcome.weights)
        gradients = self._optimizer_view(start.gradients)
        with skipping_means(start.others.update_key, has_workers=False) as (wire, _):
            keywords = optimizer.keywords(wire, outcome.loss)
            updates, _ = optimizer.tx.update(gradients, opt_state, params, **keywords)
        new = jax.tree.leaves(optax.apply_updates(params, updates))
        return outcome.weights | dict(zip(trained, new, strict=True))

    def _optimizer_view(self, arrays: dict[str, jax.Array]) -> PyTree:
        """Arranges arrays, given by path, in the pytree that the user's chain expects."""
        assert self.optimizer is not None
        return self.optimizer.optimizer_view(replace_leaves(self.trained, arrays))


def _restore(opt_state: PyTree, others: OtherInputs) -> PyTree:
    """Gives a fresh optimizer state the values of the step's, if that has the same shapes."""
    fresh, structure = jax.tree.flatten(opt_state)
    if len(fresh) == len(others.opt_state):
        leaves = []
        for leaf, like in zip(others.opt_state, fresh, strict=True):
            has_worker_dim = jnp.ndim(leaf) > jnp.ndim(like)
            leaves.append(mean_over_dim_0(leaf) if has_worker_dim else leaf)
        if list(map(jnp.shape, leaves)) == list(map(jnp.shape, fresh)):
            opt_state = jax.tree.unflatten(structure, leaves)
    if isinstance(opt_state, DynamicLossScaleState):
        return opt_state._replace(loss_scale=others.scale)
    return opt_state


@dataclasses.dataclass
class ChainMeans:
    """The ``mean_gradients`` in the user's chain.

    Attributes:
      calls: Their calls.
      are_first: Whether all of them get unmodified gradients.
      paths: For each gradient as the chain sees it, the path of its weight in the model.
      ignored: The paths of the weights whose gradients the chain does not use.
    """

    calls: list[MeanCall] = dataclasses.field(default_factory=list)
    are_first: bool = True
    paths: dict[GradientKey, str] = dataclasses.field(default_factory=dict)
    ignored: set[str] = dataclasses.field(default_factory=set)

    @property
    def has_codec(self) -> bool:
        """Whether any of them compresses the gradients."""
        return any(call.settings.codec is not None for call in self.calls)


def find_means(optimizer: OptimizerCall, trained: PyTree, axes: dict[str, int]) -> ChainMeans:
    """Traces the chain with these mapped axes; any communication but a mean needs them."""
    means = ChainMeans()

    def update(gradients: PyTree, params: PyTree) -> PyTree:
        paths = {id(gradient): path for path, gradient in leaves_with_paths(gradients)}
        gradients = optimizer.optimizer_view(gradients)
        for path, gradient in leaves_with_paths(gradients):
            means.paths[path, gradient.shape] = paths[id(gradient)]
        params = optimizer.optimizer_view(params)
        opt_state = optimizer.tx.init(params)
        with skipping_means(jax.random.key(0), has_workers=False) as (wire, means.calls):
            keywords = optimizer.keywords(wire, jnp.zeros(()))
            results = optimizer.tx.update(gradients, opt_state, params, **keywords)
        means.are_first = all(call.input_ids <= paths.keys() for call in means.calls)
        return results

    jaxpr = jax.make_jaxpr(update, axis_env=list(axes.items()))(trained, trained).jaxpr
    _, is_used = dce_jaxpr(jaxpr, [True] * len(jaxpr.outvars))
    for (path, _), used in zip(leaves_with_paths(trained), is_used, strict=False):
        if not used:
            means.ignored.add(path)
    return means


def _select_leaves(tree: PyTree, like: PyTree) -> dict[str, jax.Array]:
    """Returns the leaves of ``tree`` whose paths also occur in ``like``, by path."""
    arrays = dict(leaves_with_paths(tree))
    return {path: arrays[path] for path, _ in leaves_with_paths(like)}
