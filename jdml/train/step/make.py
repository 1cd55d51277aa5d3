"""One training step on a mesh: gradients on each worker, then an Optax chain with communication.

1. All workers compute ``value_and_grad(loss)`` in parallel
   (``jdml.step.build.gradients.worker_map``). The other mesh axes stay automatic.
2. The chain's ``update`` runs in a ``shard_map`` that is manual over the worker axis only, or
   over all axes if each worker is a single device.
3. Collectives run in a nested region that is manual over the other axes
   (``jdml.communicate.on_shards``).
4. JAX's types show which leaves of the new state differ between workers (``jdml.train.state``).
"""

from collections.abc import Callable, Sequence
from typing import Any, Literal

import jax
import optax
from jax.sharding import Mesh

from jdml._checks import check_int, refuse
from jdml._typing import FrozenSelector, PyTree
from jdml.compiler.xla_options import check_compiler_options
from jdml.sharding import Rules
from jdml.sharding.mesh import Sizes, as_mesh
from jdml.sharding.multihost.batches import HostBatch
from jdml.sharding.trees.optimizer import OptimizerMemory, ZeroStage
from jdml.step.build.gradients.config import WorkerMapping
from jdml.step.build.gradients.in_backward import chain_by_layer
from jdml.train.privacy.settings import Privacy
from jdml.train.step.config import StepConfig
from jdml.train.step.train_step import Init as Init
from jdml.train.step.train_step import Step
from jdml.train.step.train_step import TrainStep as TrainStep
from jdml.train.step.validate import normalize_axes


def make_step(
    loss_fn: Callable[..., tuple[jax.Array, Any]],
    tx: optax.GradientTransformation,
    mesh: Mesh | Sizes,
    workers: str | tuple[str, ...] | None = "data",
    specs: PyTree | None = None,
    *,
    rules: Rules | None = None,
    batch_axes: Sequence[str] = (),
    zero: ZeroStage = 0,
    optimizer_memory: OptimizerMemory = "device",
    accumulate: int = 1,
    model_state: Literal["mean", "local"] | None = None,
    mapping: WorkerMapping | None = None,
    frozen: FrozenSelector | None = None,
    steps_per_call: int = 1,
    skip_not_finite: bool = False,
    compiler_options: dict[str, Any] | None = None,
    in_backward: optax.GradientTransformation | None = None,
    local_steps: bool = False,
    privacy: Privacy | None = None,
    constrain_activations: bool = True,
    sample_dims: PyTree = 0,
    loss_per_part: bool = False,
    separate_models: bool = False,
    host_batch: HostBatch = "auto",
    before_step: Callable[[PyTree, PyTree], PyTree] | None = None,
    whole_batch: bool = True,
    diagnostics: bool = False,
) -> Step:
    """Builds ``init_state`` and ``step`` of a distributed training run; both are compiled once.

    ``init_state(params, key) -> TrainState`` (:class:`Init`); ``step(state, batch) -> (state,
    metrics)`` with the state donated (:class:`TrainStep`). ``metrics`` contains ``"loss"`` and the
    metrics that ``loss_fn`` returns.

    With a plain optimizer, the step equals a single-device step on the global batch. With a method
    such as ``mean_gradients``, each worker computes the loss on its own samples, and the results
    are averaged, weighted by the loss's count if it has one (:func:`with_count`). Where that would
    change a result, as for a sum, a masked mean or BatchNorm, the workers share one loss on the
    global batch instead. If their models differ, as in local SGD or gossip, each keeps its own
    loss, and only metrics are weighted.

    With ``steps_per_call=n`` a call takes n steps in one program, a ``jax.lax.scan``. The leaves of
    its batch have a leading dim of n, one batch for each step, and so do those of ``metrics``,
    which are not averaged over the steps because each step's values show which branches it executed
    (:mod:`jdml.communicate.branch`). The result is that of n single calls, random keys included,
    except for rounding if the compiler changes the order of a sum. The devices then need not wait
    for the host between steps, and a delayed exchange (:func:`jdml.communicate.frequency.delayed`)
    can overlap with the next step, because both are in one program.

    Examples:
      >>> import jax, jax.numpy as jnp, optax
      >>> from jdml.aggregate import mean_gradients
      >>> from jdml.sharding import make_mesh
      >>> from jdml.train import make_step
      >>> def loss_fn(params, batch, key):
      ...     return jnp.mean((params["w"] * batch["x"] - batch["y"]) ** 2), {}
      >>> tx = optax.chain(mean_gradients("data"), optax.sgd(0.5))
      >>> init_state, step = make_step(loss_fn, tx, make_mesh({"data": -1}))
      >>> state = init_state({"w": jnp.zeros(())})
      >>> x = jnp.linspace(-1, 1, 64)
      >>> for _ in range(20):
      ...     state, metrics = jax.block_until_ready(step(state, {"x": x, "y": 3 * x}))
      >>> print(f"{state.params['w']:.2f}")
      3.00

    Args:
      loss_fn: ``(params, batch, key) -> (loss, metrics)``: a float scalar and a dict of arrays (or
        ``{}``). With ``model_state``: ``(params, model_state, batch, key) -> (loss, (metrics, new
        model_state))``. The key differs by step, and between workers that have their own loss. It
        does not depend on the other mesh axes. For random numbers that do not depend on the number
        of workers either, give each sample a seed in the batch.
      tx: An Optax chain. Its transformations from ``jdml.aggregate`` define what the workers
        exchange. Along a worker axis without any, the step averages the gradients exactly.
      mesh: Mesh with Auto or Explicit axes. The state has Explicit axes inside ``jax.set_mesh``
        of such a mesh, and if the parameters have them or the loss needs them.
      workers: Mesh axis whose positions are the workers, or a tuple of axes. With several axes,
        workers are numbered in row-major order: for ``("slice", "data")``, first the positions of
        the data axis in slice 0, then those in slice 1, …. ``None`` runs one program on the global
        batch, sharded over ``batch_axes``, with a plain optimizer as ``tx``. Its result is that of
        one device for any loss, and the leaves of its batch may have any shapes.
      specs: ``PartitionSpec`` of every parameter over the other axes, as from ``infer_specs``.
        ``None`` uses the shardings of the parameters given to ``init_state``.
      rules: Logical axis rules for the ``constrain`` calls inside ``loss_fn``.
      batch_axes: Further axes over which each worker's samples are sharded (``("fsdp",)``).
      zero: What is sharded over ``batch_axes`` in addition to ``specs``: 1, the optimizer state and
        the exchange between workers; 2, also the gradients; 3, also the parameters (ZeRO,
        Rajbhandari et al. 2020). Gradients are summed exactly within a worker, and each of its
        devices exchanges its slice with the other workers. The results equal those of 0, except
        that compression works on blocks of these slices.
      optimizer_memory: Memory that holds the state of ``tx`` between steps. ``"pinned_host"`` keeps
        all of it but scalars in the memory of each device's host. In every step a device then
        transfers its shard of the state from the host and back: with Adam 8 bytes each way per
        parameter of its shard, with momentum 4 (Ren et al. 2021, but updated on the device).
      accumulate: Number of micro-batches, rounded up to a divisor of each device's batch. Loss,
        gradients, metrics, model state and random numbers are those of the whole batch. A loss that
        mixes the model's outputs, such as a contrastive one, takes a second forward pass.
      model_state: For models that update state without gradients: ``"mean"`` averages it over the
        workers after every step, and adds up their counts of samples; ``"local"`` keeps each
        worker's own. Sharded state, such as a moving average of the parameters, stays sharded.
      mapping: How gradients are mapped over the workers, ``"vmap"`` or ``"shard_map"``. Both give
        the same numbers with different compiled programs. ``None`` uses the loss function's
        attribute ``mapping`` if it has one (a pipeline requires ``"shard_map"``). Otherwise it uses
        ``"vmap"``, except on CPUs with one device per worker, and for a loss that ``vmap`` cannot
        map on a mesh with at most one further axis. A single worker is never mapped.
      frozen: Parameters that are used but not trained: a regular expression that is searched for in
        a parameter's path (``"^embed/"``), or a function of the path (``all_but("lora")``).
        ``init_state`` and ``loss_fn`` get all parameters. ``state.params`` has None for frozen
        ones, and ``step.with_frozen(state.params)`` returns all. Frozen parameters may have any
        dtype. They are an argument of the compiled program after state and batch
        (``step.extra_args``). They are not differentiated, and not part of the optimizer's state,
        exchanges or checkpoints.
      steps_per_call: Number of steps per call of ``step``; with 1 the batch has no additional dim.
      skip_not_finite: Whether to skip a step if the loss or a gradient is not finite on any worker.
        Parameters, optimizer state and model state then stay unchanged. ``metrics["skipped"]`` is 1
        for a skipped step, otherwise 0.
      compiler_options: Options of XLA for the step, such as those of
        :func:`jdml.sharding.overlap_options`. Options set to None are omitted, and options that the
        compiler rejects are dropped with a warning. With the GPU overlap options, barriers also
        spread the gradient exchange over the backward pass.
      in_backward: The result of ``mean_gradients``, to exchange each layer's gradient while the
        backward pass computes that of the next; ``tx`` is then the rest of the chain. Means without
        compression, and checkpoints, are the same as with ``optax.chain(in_backward, tx)``. With
        compression, each layer is compressed separately. If ``tx`` works element by element, it
        updates each layer at once, and the gradients of all layers are never stored. The loss must
        scan its layers, as ``Transformer`` does; ``mapping`` is then ``"vmap"`` by default. It does
        not work with ``accumulate``, a pipeline, loss scaling or ``power_sgd``.
      local_steps: Leaves out the step's own all-reduce, so that workers communicate only in the
        rounds of ``tx``, as in ``average_params(every=500)``. States and checkpoints are the same.
        Metrics that differ between workers keep a leading worker dim; ``step.mean_metrics`` and
        :func:`fit` average them later. With ``skip_not_finite`` a worker cannot notify the others,
        so it takes the step with a gradient of zero, and keeps its model state. It does not work
        with ``model_state="mean"``, ``in_backward`` or :func:`dynamic_loss_scale`.
      privacy: Clips each example's gradient and adds noise (DP-SGD); see :class:`Privacy`. It does
        not work with ``model_state``, ``skip_not_finite``, ``in_backward``, a pipeline, a codec of
        FSDP, :func:`dynamic_loss_scale`, or a loss that communicates between examples.
      constrain_activations: Whether to constrain the activations of matmuls from ``specs`` and
        ``batch_axes``, so that FSDP exchanges weights and not activations. It changes no value. The
        model's own constraints stay, and a model that has them throughout gets no more.
      sample_dims: The dim of each leaf of the batch that indexes the samples, or None for a leaf
        that all samples share, like ``in_axes`` of ``jax.vmap``: ``{"frames": 1, "priors": None}``.
        Every worker and micro-batch gets a full copy of shared leaves and scalars.
      loss_per_part: Lets each worker and micro-batch compute the loss on its own samples, and
        averages the results, as PyTorch's DDP does, even if one device would give others.
      separate_models: Lets workers that exchange nothing in ``tx`` train separate models, as in an
        ensemble. So does a true attribute of this name on ``loss_fn``.
      host_batch: What each of several processes passes as its batch, unless that is a global array:
        ``"global"``, the global batch; ``"augmented"``, that batch with its own noise; ``"local"``,
        its slice; ``"auto"``, local if the first batches differ, and otherwise global.
      before_step: ``(trained parameters, model_state) -> model_state``, which each worker calls
        once at the start of a step, however many micro-batches it has. Useful for a moving average.
      whole_batch: False averages the micro-batches of ``accumulate``, each with its own random key.
      diagnostics: Adds the metrics ``grad_norm``, before ``tx``, and the ``learning_rate`` of
        ``optax.inject_hyperparams``, unless the loss or ``tx`` reports them. Workers give the mean
        of their norms, as ``worker_grad_norm`` if they average their gradients afterwards. No
        norm is reported with ``privacy``.

    Returns:
      ``(init_state, step)``. The batch of ``step`` is a pytree of global arrays, placed on devices
      or not, whose samples are split among the workers in order. ``init_state.abstract(params)``
      returns the state's shapes and shardings without allocating it, for restoring a checkpoint.
      ``step.lower(state, batch)`` corresponds to ``lower`` of ``jax.jit``.

    Raises:
      ValueError: raised before anything is compiled: the mesh lacks an axis, its devices cannot
        access the memory, specs use the worker axis, parameters are not floating-point, or the
        batch cannot be split among the workers or does not hold ``steps_per_call`` batches. Also,
        without ``loss_per_part``, if the loss has to be averaged and that would change a result:
        BatchNorm in micro-batches, or on workers that cannot share a loss, as with ``local_steps``.

    Warns:
      JdmlWarning: at the first step, if nothing is sharded over a mesh axis larger than 1, or if
        the loss communicates several times more than the sharding of its weights requires.
    """
    mesh = as_mesh("make_step", mesh)
    check_int("make_step", "steps_per_call", steps_per_call)
    workers, batch_axes = normalize_axes(workers, batch_axes)
    if in_backward is not None:
        if not isinstance(in_backward, optax.GradientTransformation):
            refuse("make_step", "in_backward", in_backward, "the result of mean_gradients")
        tx = chain_by_layer(in_backward, tx)
    config = StepConfig(
        loss_fn=loss_fn,
        loss_takes_state=model_state is not None,
        tx=tx,
        given_mesh=mesh,
        workers=workers,
        specs=specs,
        rules=rules,
        batch_axes=batch_axes,
        zero=zero,
        optimizer_memory=optimizer_memory,
        accumulate=accumulate,
        model_state=model_state,
        given_mapping=mapping,
        before_step=before_step,
        frozen=frozen,
        steps_per_call=steps_per_call,
        skip_not_finite=skip_not_finite,
        in_backward=in_backward is not None,
        local_steps=local_steps,
        privacy=privacy,
        constrain_activations=constrain_activations,
        sample_dims=sample_dims,
        loss_per_part=loss_per_part,
        whole_batch=whole_batch,
        may_share_loss=True,
        has_separate_states=model_state == "local",
        diagnostics=diagnostics,
        separate_models=separate_models or getattr(loss_fn, "separate_models", False),
    )
    check_compiler_options("make_step", compiler_options)
    step = TrainStep(config, compiler_options, host_batch)
    return Step(Init(step), step)
