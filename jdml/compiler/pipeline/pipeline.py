"""Pipeline parallelism as a loss function: the model's layers are split across stages.

    pipe = pipeline(first, block, last, mesh, num_layers=8, schedule=one_f_one_b(), micro_batches=8)
    init_state, step = make_step(pipe, tx, mesh, specs=pipe.specs(specs))
    state = init_state(pipe.arrange(params), key)

``pipe(params, batch, key)`` is a loss function like any other. ``jax.value_and_grad`` of it runs
the schedule with forward and backward passes; a plain call runs only the forward passes.

S is the number of stages, and M that of micro-batches.
"""

import dataclasses
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.custom_derivatives import SymbolicZero, custom_vjp_primal_tree_values
from jax.sharding import Mesh
from jax.sharding import PartitionSpec as P

from jdml._typing import Metrics, PyTree
from jdml.communicate.codecs import Codec
from jdml.compiler.gradient_passes.xla_workarounds.manual_ops import unchecked_shard_map
from jdml.compiler.pipeline import end_params
from jdml.compiler.pipeline.activation_codec import check_codec, token_width
from jdml.compiler.pipeline.blocks import Blocks, LayerKindTable
from jdml.compiler.pipeline.intra_stage_sharding import call_constrained
from jdml.compiler.pipeline.model_functions import (
    ModelFunctions,
    PipelineKeys,
    StageInputs,
    normalize_sums,
    run_sequentially,
)
from jdml.compiler.pipeline.operations import StageOperations
from jdml.compiler.pipeline.schedule import Schedule, one_f_one_b
from jdml.compiler.pipeline.stage import read_slot
from jdml.compiler.pipeline.timetable import Timetable, make_timetable
from jdml.compiler.stages.layer_assignment import LayerAssignment, assign_layers
from jdml.compiler.stages.staged_loss import StagedLoss
from jdml.sharding.paths import leaves_with_paths


def pipeline(
    first: Callable[..., PyTree],
    block: Blocks,
    last: Callable[..., tuple[jax.Array, Metrics]],
    mesh: Mesh,
    *,
    num_layers: int,
    micro_batches: int,
    axis: str = "stage",
    schedule: Schedule | None = None,
    layers: Sequence[int] | None = None,
    stack: str = "layers",
    remat: bool = False,
    codec: Codec | None = None,
    ends_codec: Codec | None = None,
) -> Pipeline:
    """Splits a model of ``num_layers`` layers across the stages of a mesh axis.

    The result is a loss function, the mean over micro-batches b:
    ``loss = mean_b last(others, block(l_n, … block(l_1, first(others, b), b) …, b), b)``.
    If ``last`` reports a count, such as of tokens (``jdml.train.with_count``), the mean is weighted
    by these counts, and the metrics carry their sum.

    Parameters are a dict. Its entry ``stack`` has the parameters of the layers, stacked along dim 0
    and laid out by :meth:`Pipeline.arrange`. ``first`` and ``last`` get all other entries, and may
    both use the same one (a tied embedding table). Every stage holds a copy of these entries,
    unless :meth:`Pipeline.divide_ends` gives each stage a slice. Within a step, tables that
    ``first`` or ``last`` read by index are replicated on every device if the mesh leaves two or
    more axes automatic (:mod:`jdml.compiler.pipeline.end_params`). ``first`` must not constrain
    such a table to be sharded again, because XLA's partitioner would abort the process.

    Layers may use all-reduces, all-gathers and all-to-alls over other axes, but no collective
    permutation (:mod:`jdml.compiler.pipeline.intra_stage_sharding`).

    ``x`` may be any pytree of arrays, and can also carry integers or an auxiliary loss. Random keys
    differ by micro-batch and layer and do not depend on the assignment to stages: without codecs,
    the results equal those of :meth:`Pipeline.reference` on one device, up to rounding.

    Memory: between F and B, a stage stores the residuals of ``jax.vjp`` for each layer, for as many
    micro-batches as the schedule requires; wrap ``block`` in ``jax.checkpoint`` to store less.
    ``first`` runs once in F and once more in B for its gradient; ``last`` runs once, in B.
    Gradients are summed in f32. Metrics, batch and key get no gradients. Parameters that are not
    differentiated, such as those of ``make_step(frozen=...)``, may have any dtype, and take no
    memory, computation or traffic for a gradient.

    Bytes sent per device and step: each segment sends its output forward once and the gradient of
    its input back once, ``2 chunks M`` × the bytes of a micro-batch's x. The gradients of the other
    entries take one all-reduce: ``2 (S-1)/S n`` for n bytes and S stages; or ``⌈log₂ S⌉ n`` for n
    bytes in the format of ``ends_codec``. With more than two stages, or with interleaved chunks,
    an idle stage sends zeros while others send.

    Examples:
      >>> import jax, jax.numpy as jnp
      >>> from jdml.partition.pipeline import pipeline
      >>> from jdml.sharding import make_mesh
      >>> jax.config.update("jax_num_cpu_devices", 8)  # simulated devices
      >>> loss_fn = pipeline(
      ...     first=lambda others, batch, key: batch,
      ...     block=lambda w, x, batch, key: w * x,
      ...     last=lambda others, x, batch, key: (x.mean(), {}),
      ...     mesh=make_mesh({"data": 2, "stage": 4}),
      ...     num_layers=4,
      ...     micro_batches=8,
      ... )
      >>> params = loss_fn.arrange({"layers": jnp.array([1.0, 2.0, 3.0, 4.0])})
      >>> loss, metrics = jax.jit(loss_fn)(params, jnp.ones((16, 3)), jax.random.key(0))
      >>> print(loss)  # 1 × 2 × 3 × 4, each factor on its own stage
      24.0

    Args:
      first: ``(others, batch, key) -> x``, on one micro-batch.
      block: ``(layer, x, batch, key) -> x``, of the same shapes and dtypes. If the layers differ,
        one :class:`LayerKind` for each kind.
      last: ``(others, x, batch, key) -> (loss, metrics)``: means over the micro-batch's samples, a
        float scalar and a dict of float arrays.
      mesh: The mesh. Batch and parameters may also be sharded over its other axes, as in any
        ``jax.jit``.
      num_layers: Number of layers in the stack.
      micro_batches: M. Micro-batch i has the samples i, i + M, i + 2M, …
      axis: The stage axis.
      schedule: :func:`gpipe`, :func:`one_f_one_b` (the default), :func:`interleaved`,
        :func:`zero_bubble`.
      layers: Number of layers in each segment (a run of consecutive layers on one stage), in model
        order. None splits as evenly as possible. Segment p is on stage ``p % stages``.
      stack: The name of the entry with the stacked layers.
      remat: Whether to store only the input of each segment, and to repeat its forward pass before
        its backward pass. This takes a third more computation, but stores the residuals of one
        micro-batch instead of many.
      codec: The format of activations and their gradients between stages, such as ``int8()``, also
        in an evaluation. Activations are the float leaves of x with most dims, at least two; other
        leaves are sent exactly. Quantization blocks stay within one token, a vector along the last
        dim, and are shortened so that they divide it evenly.
      ends_codec: The format in which the stages sum the gradients of tables: the matrices outside
        the stack that have a dim of the activations' width, such as embedding and head.

    Raises:
      ValueError: the mesh has no such axis; there are fewer layers than segments; there are fewer
        micro-batches than stages, or a number that the schedule does not support; the layer kinds
        do not cover each layer exactly once; ``remat`` is used with a schedule that splits the
        backward pass; a codec is sparse, has a state or fewer than 4 bits, or there is only one
        stage.
    """
    schedule = one_f_one_b() if schedule is None else schedule
    if axis not in mesh.axis_names:
        raise ValueError(
            f"pipeline: the mesh has axes {mesh.axis_names}, not {axis!r}. Name one of them, or "
            f"build the mesh with it: make_mesh({{{axis!r}: ..., ...}})."
        )
    num_stages = mesh.shape[axis]
    schedule.check(num_stages, micro_batches)
    if remat and schedule.splits_backward:
        raise ValueError(
            f"pipeline: remat=True does not work with {schedule.name}, because its W operations "
            "need the activations that B operations recompute. Wrap `block` in jax.checkpoint "
            "instead, or use another schedule."
        )
    check_codec("codec", codec, num_stages)
    check_codec("ends_codec", ends_codec, num_stages)
    division = assign_layers(num_layers, num_stages, schedule.chunks, layers)
    fields = (
        ModelFunctions(first, block, last),
        mesh,
        axis,
        schedule,
        micro_batches,
        division,
        stack,
        remat,
    )
    return Pipeline(*fields, codec=codec, ends_codec=ends_codec)


@dataclasses.dataclass(eq=False, repr=False)
class Pipeline(StagedLoss):
    """The result of :func:`pipeline`: ``(params, batch, key=None) -> (loss, metrics)``.

    Attributes:
      division: The assignment of layers to stages.
      kinds: The kinds of layers, and the assignment of each kind to stages.
      schedule: The schedule.
      timetable: The operation of each stage in each tick of a training step.
      ends: Specs, by path, of the leaves outside the stack that are sharded over the stages; empty
        unless :meth:`divide_ends` created this pipeline.
    """

    parts: ModelFunctions
    mesh: Mesh
    axis: str
    schedule: Schedule
    micro_batches: int
    division: LayerAssignment
    stack: str
    remat: bool
    ends: end_params.EndParamSpecs = dataclasses.field(default_factory=dict)
    _: dataclasses.KW_ONLY
    codec: Codec | None = None
    ends_codec: Codec | None = None

    def __post_init__(self) -> None:
        self.ends = self.ends or {}
        self.kinds = LayerKindTable(self.parts.block, self.division)
        orders = self.schedule.orders(self.division.num_stages, self.micro_batches)
        self.timetable = make_timetable(orders)
        self._forward_only = make_timetable(
            [[op for op in order if op.kind == "F"] for order in orders]
        )

    def __call__(self, params: PyTree, batch: PyTree, key: Any = None) -> tuple[jax.Array, Metrics]:
        """Computes the mean of the loss and of the metrics over the micro-batches.

        Args:
          params: Parameters in the layout that :meth:`arrange` returns.
          batch: Leaves ``[batch, ...]``.
          key: Typed key; with None, ``first``, ``block`` and ``last`` get None.

        Raises:
          ValueError: before compilation, if the parameters have another layout, or if the batch
            size is not a multiple of the number of micro-batches.
        """
        self.kinds.check_arranged(self._get_stack(params), self.stack)
        end_params.check_shapes(
            self._get_end_params(params), self.ends, self.axis, self.division.num_stages
        )
        self._check_batch(batch)
        loss = jax.custom_vjp(self._evaluate)
        loss.defvjp(self._value_and_gradients, _scale_gradients, symbolic_zeros=True)
        return loss(params, batch, key)

    def arrange(self, params: PyTree) -> PyTree:
        """Lays out the stack as ``[chunks, stages, layers per segment, ...]``.

        Raises:
          ValueError: there is no entry ``stack``, or it has another number of layers.
        """
        stack = self.kinds.arrange(self._get_stack(params))
        return {**params, self.stack: stack}

    def divide_ends(self, params: PyTree, specs: PyTree) -> Pipeline:
        """Returns this pipeline with the parameters outside the stack sharded over the stages.

        Each such leaf is sharded along its largest unsharded dim whose size is a
        multiple of the number of stages. A leaf without such a dim is unchanged. :meth:`specs` of
        the new pipeline returns the new specs, and the gradients have the same sharding. Between
        steps, these parameters, their gradients and their optimizer state take ``1/S`` of the
        memory. Within a step, each stage still holds the full parameters and the f32 sums of their
        gradients.

        Bytes sent per device and step, for n bytes of these parameters: an all-gather in their own
        dtype, and a reduce-scatter of the gradients in f32 that replaces their all-reduce, each
        ``(S-1)/S n``. For f32 parameters the sum equals that of the all-reduce. If another axis
        also shards a leaf, n is the size of a device's shard, provided that the mesh lists the
        stage axis before the other one; otherwise the leaf is gathered over the other axis first.

        Args:
          params: The parameters, before or after :meth:`arrange`, or their shapes and dtypes.
          specs: The specs of the parameters before :meth:`arrange`, the same as for :meth:`specs`.

        Raises:
          ValueError: there is no entry ``stack``, or the specs have another structure; or the
            pipeline has an ``ends_codec``.
        """
        if self.ends_codec is not None:
            raise ValueError(
                "pipeline: divide_ends does not work with ends_codec, because it gathers exact "
                "parameters in every step. Leave out one of them."
            )
        self._get_stack(params)  # raises if there is no stack
        ends = end_params.make_end_specs(
            self._get_end_params(params), self._get_end_params(specs), self.mesh, self.axis
        )
        return dataclasses.replace(self, ends=ends)

    def restore(self, params: PyTree) -> PyTree:
        """Lays out the stack as ``[layers, ...]`` again; the inverse of :meth:`arrange`."""
        return {**params, self.stack: self.kinds.restore(params[self.stack])}

    def specs(self, specs: PyTree) -> PyTree:
        """Converts the specs of the parameters to specs for the layout of :meth:`arrange`.

        Args:
          specs: A ``PartitionSpec`` for each leaf; those of the stack include the dim of layers.

        Raises:
          ValueError: a spec shards the layer dim, or the specs are not those that
            :meth:`divide_ends` was given.
        """

        def arrange_spec(spec: P) -> P:
            if spec and spec[0] is not None:
                raise ValueError(
                    f"pipeline: a leaf of the stack has spec {spec}, which divides its layers over "
                    f"{spec[0]!r}. Set this entry to None; the pipeline divides layers over "
                    f"{self.axis!r}."
                )
            return P(None, self.axis, *(spec or (None,)))

        is_spec = lambda x: isinstance(x, P)  # noqa: E731
        stack = jax.tree.map(arrange_spec, specs[self.stack], is_leaf=is_spec)
        others = self._get_end_params(specs)
        end_params.check_specs(others, self.ends, self.axis)
        others = end_params.map_with_path(self.ends.get, others, is_leaf=is_spec)
        return {**others, self.stack: stack}

    def reference(
        self, params: PyTree, batch: PyTree, key: Any = None
    ) -> tuple[jax.Array, Metrics]:
        """Computes the same loss without a pipeline or codecs, one micro-batch after the other.

        This function is differentiable.

        Args:
          params: Parameters before :meth:`arrange`, with the stack as ``[layers, ...]``.
          batch: Leaves ``[batch, ...]``.
          key: Typed key, or None.
        """
        self.kinds.check(self._get_stack(params))
        self._check_batch(batch)
        keys = PipelineKeys(key, self.division.num_layers)
        stack, others = params[self.stack], self._get_end_params(params)
        return run_sequentially(
            self.parts, self.kinds, stack, others, self._split_batch(batch), keys
        )

    def without_stages(
        self, params: PyTree, model_state: PyTree, batch: PyTree, key: jax.Array
    ) -> tuple[jax.Array, Metrics]:
        """Calls :meth:`reference` on parameters in the layout of :meth:`arrange`."""
        return self.reference(self.restore(params), batch, key)

    def _evaluate(self, params: PyTree, batch: PyTree, key: Any) -> tuple[jax.Array, Metrics]:
        return self._run(params, batch, key, None)[:2]

    def _value_and_gradients(self, params: PyTree, batch: PyTree, key: Any) -> Any:
        """Implements the forward rule of the custom VJP; its residuals are the gradients."""
        # JAX marks the differentiated arguments as perturbed. All other arguments are frozen.
        trained = jax.tree.map(
            lambda p: p.perturbed and jnp.issubdtype(p.value.dtype, jnp.inexact), params
        )
        params, batch, key = custom_vjp_primal_tree_values((params, batch, key))
        loss, metrics, gradients = self._run(params, batch, key, trained)
        return (loss, metrics), gradients

    def _run(
        self, params: PyTree, batch: PyTree, key: Any, trained: PyTree
    ) -> tuple[jax.Array, Metrics, PyTree]:
        """Runs the schedule in a ``shard_map``, and returns ``(loss, metrics, gradients)``.

        ``trained`` has a flag for each parameter leaf, or is None for a forward-only run. Leaves
        that are not trained get None as their gradient.

        Each stage gathers the end parameters and runs its operations of the timetable. The loss,
        the metrics and the ends' gradients are then summed over the stages, while the layers'
        gradients stay on their stage. Finally, the sums over micro-batches are converted to means.
        """
        backward = trained is not None
        timetable = self.timetable if backward else self._forward_only
        axis, division = self.axis, self.division
        others = self._get_end_params(params)

        def on_stage(table: jax.Array, local: StageInputs) -> Any:
            # Drop the stage dim (dim 1), which has size 1 inside the shard_map.
            local = local._replace(
                layers=jax.tree.map(lambda a: a[:, 0], local.layers),
                others=end_params.all_gather_params(local.others, self.ends, self.mesh, axis),
                rounds=local.rounds[:, 0],
                offsets=local.offsets[:, 0],
            )
            keys = PipelineKeys(local.key, division.num_layers)
            # Reject an unusable codec before the rest of the model is traced.
            if self.codec or self.ends_codec:
                batch = read_slot(local.batches, 0)
                x = jax.eval_shape(self.parts.first, local.others, batch, keys.first(0))
                width = token_width(x)
            flags = (trained[self.stack], self._get_end_params(trained)) if backward else None
            loss, metrics, layer_grads, end_grads = self._run_stage(
                local, timetable, table[:, 0], flags
            )
            if backward and self.ends_codec:
                end_params.check_tables(self.ends_codec, local.others, width)
                totals = jax.lax.psum((loss, metrics), axis)
                rounding_key = keys.rounding(timetable.ticks, 0)
                end_grads = end_params.sum_compressed(
                    self.ends_codec, end_grads, width, axis, rounding_key
                )
            else:
                totals, end_grads = end_params.sum_over_stages(
                    (loss, metrics), end_grads, self.ends, self.mesh, axis
                )
            return totals, end_grads, jax.tree.map(lambda a: a[:, None], layer_grads)

        table = jnp.asarray(timetable.table())
        rounds, offsets = jnp.asarray(self.kinds.rounds()), jnp.asarray(division.offsets)
        by_stage, replicated = P(None, axis), P()
        end_specs = end_params.make_manual_specs(others, self.ends, axis)
        input_specs = StageInputs(by_stage, by_stage, by_stage, end_specs, replicated, replicated)
        # check_vma=False: with the check, the user's model would have to declare which values vary
        # over the stages. It is safe, because JAX does not differentiate through this region.
        run_stages = unchecked_shard_map(
            on_stage, self.mesh, {axis}, (by_stage, input_specs), (replicated, end_specs, by_stage)
        )
        (loss, metrics), end_grads, layer_grads = run_stages(
            table,
            StageInputs(rounds, offsets, params[self.stack], others, self._split_batch(batch), key),
        )
        loss, metrics, (end_grads, layer_grads) = normalize_sums(
            loss, metrics, (end_grads, layer_grads)
        )
        gradients = jax.tree.map(
            lambda p, g: None if g is None else g.astype(p.dtype),
            dict(params),
            {**end_grads, self.stack: layer_grads},
        )
        return loss, metrics, gradients

    def _run_stage(
        self, local: StageInputs, timetable: Timetable, table: jax.Array, flags: Any
    ) -> Any:
        """Calls ``StageOperations.run``, with sharding constraints if ``within`` is set.

        ``within`` (from ``StagedLoss``) is the sharding of a stage over the other mesh axes.
        ``flags`` marks the trained leaves of ``(layers, ends)``, or is None for a forward-only run.
        """
        operations = StageOperations(self.parts, self.kinds, local, timetable, flags, self.remat)
        if self.within is None:
            return operations.run(table, self.axis, self.codec)

        def run(weights: PyTree, batches: PyTree) -> Any:
            inputs = local._replace(layers=weights[0], others=weights[1], batches=batches)
            return operations.with_inputs(inputs).run(table, self.axis, self.codec)

        # Inside the shard_map the layers have no stage dim, and some tables are replicated.
        specs = self.within.specs
        layer_specs = jax.tree.map(lambda spec: P(None, *spec[2:]), specs[self.stack])
        end_specs = [
            P() if index in operations.replicated_tables else spec
            for index, spec in enumerate(jax.tree.leaves(self._get_end_params(specs)))
        ]
        within = self.within._replace(specs=(layer_specs, end_specs))
        weights = (local.layers, operations.local.others)
        return call_constrained(run, weights, local.batches, within, self.mesh)

    def _get_stack(self, params: PyTree) -> PyTree:
        if not isinstance(params, dict) or self.stack not in params:
            entries = sorted(params) if isinstance(params, dict) else type(params).__name__
            raise ValueError(
                f"pipeline: expected params to be a dict with an entry {self.stack!r}, the stack "
                f"of layers; got {entries}. Name the stack: pipeline(..., stack=...)."
            )
        return params[self.stack]

    def _check_batch(self, batch: PyTree) -> None:
        leaves, count = leaves_with_paths(batch), self.micro_batches
        if not leaves:
            raise ValueError("pipeline: the batch has no leaves.")
        for path, x in leaves:
            size = np.shape(x)[0] if np.ndim(x) else 0
            if not size or size % count:
                rounded_up = -(-max(size, 1) // count) * count
                raise ValueError(
                    f"pipeline: batch leaf {path!r} has shape {np.shape(x)}, whose dim 0 is not a "
                    f"multiple of {count} micro-batches. Use {rounded_up} samples."
                )

    def _get_end_params(self, params: PyTree) -> PyTree:
        return {name: x for name, x in params.items() if name != self.stack}

    def _split_batch(self, batch: PyTree) -> PyTree:
        """Splits leaves ``[batch, ...]`` into ``[micro_batches, batch / micro_batches, ...]``."""

        def split(x: Any) -> jax.Array:
            # Taking every M-th sample moves no data between devices if the batch is sharded.
            x = jnp.asarray(x)
            return jnp.swapaxes(x.reshape(-1, self.micro_batches, *x.shape[1:]), 0, 1)

        return jax.tree.map(split, batch)


def _scale_gradients(gradients: PyTree, cotangents: Any) -> tuple[PyTree, None, None]:
    """Implements the backward rule: scales the precomputed gradients by the loss's cotangent."""
    d_loss, _ = cotangents
    if isinstance(d_loss, SymbolicZero):  # only the metrics are differentiated
        return None, None, None
    return jax.tree.map(lambda g: g * d_loss.astype(g.dtype), gradients), None, None
