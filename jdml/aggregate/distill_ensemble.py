"""EC-DNN: workers train independently, then distill their ensemble into each model."""

import dataclasses
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cached_property
from typing import Any, NamedTuple, get_args

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from jdml._checks import check_choice, check_int, check_number
from jdml._typing import PyTree
from jdml.aggregate.ensemble import Of
from jdml.aggregate.relabel import AutoRoute, Relabel, RelabelTraffic, Share
from jdml.communicate.codecs import Codec
from jdml.communicate.codecs.names import format_codec
from jdml.communicate.collectives.payloads import key_of
from jdml.sharding import Rules
from jdml.sharding.platforms import platform
from jdml.sharding.trees.divisibility import entry_to_axes

Batch = Mapping[str, PyTree]
Step = Callable[[Any, PyTree], tuple[Any, dict[str, jax.Array]]]
"""``(state, batch) -> (state, metrics)``, as returned by ``jdml.train.make_step``."""


class RelabeledBatches(NamedTuple):
    """The samples that a round distills, with the outputs of the ensemble; a pytree of arrays.

    Attributes:
      inputs: Each worker's own inputs, ``[K, batches, batch per worker, ...]``, with dim 0 sharded
        over the workers.
      targets: The labels of ``inputs``, in the same layout.
      asked: With ``share="inputs"`` the inputs of all workers, the same on every worker; else
        ``None``.
      ensemble: The ensemble's outputs, f32, for ``asked`` if it is given, else for ``inputs``.
    """

    inputs: PyTree
    targets: PyTree
    asked: PyTree
    ensemble: jax.Array


def distill_ensemble(
    apply_fn: Callable[[PyTree, PyTree, jax.Array | None], jax.Array],
    loss_fn: Callable[[jax.Array, PyTree], jax.Array],
    mesh: Mesh,
    workers: str | tuple[str, ...] = "data",
    *,
    local_steps: int,
    distill_steps: int,
    num_batches: int = 1,
    weight: float = 1.0,
    of: Of = "outputs",
    distill_loss_fn: Callable[[jax.Array, jax.Array], jax.Array] | None = None,
    share: Share = "own",
    route: AutoRoute = "auto",
    common_inputs: bool = False,
    codec: Codec | None = None,
    rules: Rules | None = None,
) -> DistillEnsemble:
    """Aggregation by ensemble and compression (EC-DNN), instead of averaging parameters.

    In a round, every worker k does three things:

    1. tau local steps on the loss ``L(f(w_k; x), y)``;
    2. relabeling: the ensemble ``o(x) = mean_j f(w_j; x)`` is computed for part of its samples;
    3. distillation: p steps on ``L(f(w_k; x), y) + weight L(f(w_k; x), o(x))``.

    Each worker keeps one model of constant size, and the models differ. For a loss that is convex
    in the outputs, the ensemble is at least as good as the models are on average:
    ``L(o) <= mean_k L(f(w_k; x))``. There is no such bound for averaging parameters.

    Use ``make_step`` with the ``loss_fn`` of the returned object, and with an optimizer that does
    not communicate::

        distil = distill_ensemble(apply_fn, loss_fn, mesh, local_steps=32, distill_steps=16)
        init_state, step = make_step(distil.loss_fn, optax.sgd(0.1, momentum=0.9), mesh)
        state = init_state(params, 0)
        for _ in range(num_rounds):
            state, metrics = distil.round(step, state, batches)

    Save checkpoints between rounds: ``state`` and the position of ``batches`` are then complete.
    Specs, further mesh axes, micro-batches and mixed precision work as in ``make_step``.

    Args:
      apply_fn: ``(params, inputs, key) -> outputs [num_samples, ...]`` of one model; the key is
        ``None`` where the model is only evaluated (no dropout). Models with state that is not
        trained by gradients, such as batch statistics, are not supported.
      loss_fn: L, ``(outputs, targets) -> scalar``, the mean over samples.
      mesh: Mesh with ``Auto`` axes.
      workers: The worker axis, or a tuple of axes, as in ``make_step``.
      local_steps: tau >= 1.
      distill_steps: p >= 1.
      num_batches: Number of batches that are relabeled in a round. Distillation cycles through
        them.
      weight: Weight >= 0 of the distillation term (lambda in the paper).
      of: The quantity that the ensemble averages, see :func:`jdml.aggregate.ensemble`; use
        ``"probabilities"`` for logits.
      distill_loss_fn: ``(outputs, ensemble_outputs) -> scalar``, the loss of the distillation term.
        By default L is used, as in the paper. This works if L accepts the ensemble's outputs as
        targets (cross-entropy of one-hot labels with ``of="probabilities"``, or squared error).
      share: The samples that a worker distills. ``"own"``: its own samples, as in the paper.
        ``"inputs"``: those of all workers, which exchange their inputs but not their labels; the
        label term still uses only the worker's own samples. Use ``"inputs"`` if the workers' data
        differ, because a worker's own samples do not teach it about classes that it never sees.
        Each step then runs the model twice.
      route: ``"outputs"`` sends the inputs to all workers and returns the outputs to their owner.
        ``"parameters"`` sends the models to all workers. ``"auto"`` takes the route with fewer
        bytes, computed from shapes, and ``"outputs"`` if they are equal.
      common_inputs: Whether every worker and process already has the global batches, so that no
        inputs need be sent. The batches must then be the same everywhere, not sharded.
      codec: Codec for the outputs that are exchanged; error feedback is not supported.
      rules: Logical axis rules for ``constrain`` in ``apply_fn``.

    Returns:
      A :class:`DistillEnsemble`: ``loss_fn`` for ``make_step``, ``round``, ``relabel``,
      ``exchange`` (the bytes sent), ``outputs`` (of all models, for ``ensemble`` or ``vote``).

    Bytes each device sends in a round, with K workers and n relabeled samples each: the route
    ``"outputs"`` takes ``(K-1) (n x + c)``, for x bytes per input and c bytes for n outputs (f32 or
    encoded). The route ``"parameters"`` takes ``(K-1) p``, for p bytes of the model's shard.
    ``exchange`` computes both.

    Raises:
      ValueError: an argument is out of range, or the mesh lacks an axis.

    Reference: Sun et al., "Ensemble-Compression: A New Method for Parallel Training of Deep Neural
    Networks", ECML-PKDD 2017. The route ``"outputs"``, codecs and ``share="inputs"`` are additions.
    """
    counts = {"local_steps": local_steps, "distill_steps": distill_steps}
    for name, count in (counts | {"num_batches": num_batches}).items():
        check_int("distill_ensemble", name, count)
    check_number("distill_ensemble", "weight", weight, hint="0 disables distillation")
    choices = {"of": (of, Of), "share": (share, Share), "route": (route, AutoRoute)}
    for name, (choice, known) in choices.items():
        check_choice("distill_ensemble", name, choice, get_args(known))
    if codec is not None and not isinstance(codec, Codec):
        raise ValueError(
            f"distill_ensemble(codec={format_codec(codec)}): expected None or a codec such as "
            "int8(). Error feedback and reducers are not supported, because each round encodes "
            "the outputs of other samples."
        )
    missing = [axis for axis in entry_to_axes(workers) if axis not in mesh.axis_names]
    if missing or not entry_to_axes(workers):
        raise ValueError(
            f"distill_ensemble: workers={workers!r}, but the mesh has axes {mesh.axis_names}."
        )
    relabel = Relabel(apply_fn, mesh, workers, of, share, route, common_inputs, codec, rules)
    losses = loss_fn, loss_fn if distill_loss_fn is None else distill_loss_fn
    return DistillEnsemble(relabel, *losses, local_steps, distill_steps, num_batches, float(weight))


@dataclasses.dataclass(frozen=True)
class DistillEnsemble:
    """The loss and the training round of EC-DNN; created by :func:`distill_ensemble`.

    ``asks`` evaluates the ensemble and holds the model function and the mesh. ``label_loss_fn`` is
    the factory's ``loss_fn``, and the other fields match its arguments of the same name.
    """

    asks: Relabel
    label_loss_fn: Callable[[jax.Array, PyTree], jax.Array]
    distill_loss_fn: Callable[[jax.Array, jax.Array], jax.Array]
    local_steps: int
    distill_steps: int
    num_batches: int
    weight: float

    @property
    def steps_per_round(self) -> int:
        """Number of optimizer steps in a round."""
        return self.local_steps + self.distill_steps

    @property
    def batches_per_round(self) -> int:
        """Number of batches that a round takes from its iterator."""
        return self.local_steps + self.num_batches

    def loss_fn(
        self, params: PyTree, batch: Batch, key: jax.Array | None
    ) -> tuple[jax.Array, dict[str, jax.Array]]:
        """The loss for ``make_step``: the label loss, and in distillation also the ensemble's term.

        Args:
          params: The parameters of one model.
          batch: ``{"inputs", "targets"}``. In distillation also ``"ensemble"``, the ensemble's
            outputs for ``"asked"`` if that entry exists, else for ``"inputs"``.
          key: For ``apply_fn``.
        """
        check_batch(batch)
        outputs = self.asks.apply_fn(params, batch["inputs"], key)
        loss = self.label_loss_fn(outputs, batch["targets"])
        if "ensemble" not in batch:
            return loss, {}
        if "asked" in batch:
            outputs = self.asks.apply_fn(params, batch["asked"], key_of(key, 1))
        distance = self.distill_loss_fn(outputs, batch["ensemble"])
        metrics = {"label_loss": loss, "distill_loss": distance}
        return loss + self.weight * distance, metrics

    # This tells make_step that the Optax chain deliberately does not communicate: the workers
    # exchange model outputs between steps instead.
    loss_fn.separate_models = True  # type: ignore[attr-defined]

    def exchange(self, params: PyTree, batch: Batch) -> RelabelTraffic:
        """Computes the route of a round and the bytes that each device sends, from shapes alone.

        Args:
          params: ``state.params``, or their shapes from ``init_state.abstract``.
          batch: A batch like those of the rounds; arrays or ``ShapeDtypeStruct``s.
        """
        check_batch(batch)
        return self.asks.exchange(params, [batch["inputs"]] * self.num_batches)

    def outputs(self, params: PyTree, inputs: PyTree) -> jax.Array:
        """Applies each worker's model to the same inputs; returns ``[K, num_samples, ...]``.

        It does not communicate. ``ensemble(distil.outputs(state.params, x), 0, of=...)`` returns
        the output of the ensemble.
        """
        return self.asks.outputs(params, inputs)

    def relabel(
        self, params: PyTree, batches: Sequence[Batch], key: jax.Array | None = None
    ) -> RelabeledBatches:
        """Computes the ensemble's outputs for the batches; the only communication of a round.

        Args:
          params: ``state.params``, per worker.
          batches: ``{"inputs", "targets"}``, global arrays with dim 0 sharded over the workers.
          key: Random key, for codecs with random rounding.

        Raises:
          ValueError: the parameters have no worker dim, the batches differ in shape, or the model's
            outputs have an unsupported shape or dtype.
        """
        for batch in batches:
            check_batch(batch)
        codec = self.asks.codec
        if codec is not None and codec.needs_key and key is None:
            raise ValueError(
                f"distill_ensemble: {format_codec(codec)} draws random numbers; pass key=."
            )
        inputs, asked, answers = self.asks(params, [batch["inputs"] for batch in batches], key)
        return RelabeledBatches(
            inputs, self._stack([batch["targets"] for batch in batches]), asked, answers
        )

    def minibatch(self, part: RelabeledBatches, number: int) -> dict[str, PyTree]:
        """Returns batch ``number`` of the distillation; numbers cycle through the batches.

        With ``share="inputs"`` each worker starts at a different position of the shared samples,
        and every batch has samples of many workers.
        """
        return self._minibatch(part, np.int32(number))

    def round(
        self, step: Step, state: Any, batches: Iterator[Batch]
    ) -> tuple[Any, dict[str, float]]:
        """Runs one round: local steps, relabeling and distillation.

        Args:
          step: From ``make_step`` with this object's ``loss_fn``.
          state: A ``TrainState``; donated.
          batches: Iterator from which :attr:`batches_per_round` batches ``{"inputs", "targets"}``
            are taken, with dim 0 sharded over the workers in order.

        Returns:
          The state, and means over the steps of the round: ``loss`` over the local steps, and
          ``label_loss`` and ``distill_loss`` over the distillation steps.
        """
        # On CPU, each step must finish before the next one starts. The collectives of concurrent
        # steps would compete for threads and could deadlock.
        on_cpu = platform(self.asks.mesh) == "cpu"
        local_metrics, distill_metrics = [], []
        for _ in range(self.local_steps):
            state, metrics = step(state, _inputs_and_targets(next(batches)))
            local_metrics.append(metrics)
            if on_cpu:
                jax.block_until_ready(state)
        to_relabel = [_inputs_and_targets(next(batches)) for _ in range(self.num_batches)]
        key = jax.random.fold_in(jax.random.fold_in(state.key, state.step), 1)
        relabeled = self.relabel(state.params, to_relabel, key)
        for number in range(self.distill_steps):
            if on_cpu:
                jax.block_until_ready((state, relabeled))
            state, metrics = step(state, self.minibatch(relabeled, number))
            distill_metrics.append(metrics)
        if on_cpu:
            jax.block_until_ready(state)
        names = ("label_loss", "distill_loss")
        return state, _means(local_metrics, ("loss",)) | _means(distill_metrics, names)

    @cached_property
    def _stack(self) -> Any:
        asks = self.asks

        def stack(batches: Sequence[PyTree]) -> PyTree:
            return asks.place(jax.tree.map(asks.stack, *batches), P(asks.workers))

        return jax.jit(stack)

    @cached_property
    def _minibatch(self) -> Any:
        """A jitted ``(relabeled batches, number) -> batch``; each worker selects its own shard."""
        mesh, axis = self.asks.mesh, self.asks.workers

        def take_local(x: jax.Array, number: jax.Array) -> jax.Array:
            # x is this worker's shard, [1, num_batches, batch per worker, ...].
            return x[0, number % x.shape[1]]

        def take_shared(x: jax.Array, number: jax.Array) -> jax.Array:
            num_workers, num_batches, size = x.shape[:3]
            # Interleave the workers' samples, so that each batch has samples of many workers.
            mixed = x.reshape(num_workers, num_batches * size, *x.shape[3:]).swapaxes(0, 1)
            mixed = mixed.reshape(-1, *mixed.shape[2:])
            start = jax.lax.axis_index(axis) * num_batches * size + number * size
            return jnp.take(mixed, (start + jnp.arange(size)) % len(mixed), axis=0)

        def cut(part: RelabeledBatches, number: jax.Array) -> dict[str, PyTree]:
            labeled = {"inputs": part.inputs, "targets": part.targets}
            distillation = {"ensemble": part.ensemble}
            if part.asked is not None:
                distillation |= {"asked": part.asked}
            take = take_local if part.asked is None else take_shared
            return jax.tree.map(lambda x: take_local(x, number), labeled) | jax.tree.map(
                lambda x: take(x, number), distillation
            )

        def run(part: RelabeledBatches, number: jax.Array) -> dict[str, PyTree]:
            ensemble_spec = P(axis) if part.asked is None else P()
            specs: list[Any] = [P(axis), P(axis), ensemble_spec, ensemble_spec]
            in_specs = RelabeledBatches(*specs), P()
            select_on_workers = jax.shard_map(
                cut, mesh=mesh, in_specs=in_specs, out_specs=P(axis), check_vma=False
            )
            return select_on_workers(part, number)

        return jax.jit(run, out_shardings=NamedSharding(mesh, P(axis)))


def check_batch(batch: Batch) -> None:
    """Raises ``ValueError`` unless the batch is a mapping with inputs and targets."""
    if not isinstance(batch, Mapping) or not {"inputs", "targets"} <= set(batch):
        found = sorted(batch) if isinstance(batch, Mapping) else type(batch).__name__
        raise ValueError(
            f"distill_ensemble: expected batches {{'inputs': ..., 'targets': ...}}, got {found}."
        )


def _inputs_and_targets(batch: Batch) -> dict[str, PyTree]:
    check_batch(batch)
    return {name: batch[name] for name in ("inputs", "targets")}


def _means(rows: Sequence[Mapping[str, jax.Array]], names: Sequence[str]) -> dict[str, float]:
    rows = jax.device_get(rows)
    return {name: float(np.mean([row[name] for row in rows])) for name in names}
