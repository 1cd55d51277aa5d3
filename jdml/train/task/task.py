"""The ``Task``: the user's single-device program, as pure functions and shapes.

A task defines *what* a training step computes, while a ``StepPlan`` defines *how* it is
distributed. ``make_task`` creates the task, and ``lay_out_task`` fills in the fields that depend on
the mesh.
"""

import dataclasses
import functools
from collections.abc import Callable, Mapping
from typing import Any, Self

import jax
import optax
from jax.sharding import AbstractMesh, AxisType, PartitionSpec

from jdml._typing import PyTree
from jdml.aggregate.description import (
    MethodDescription,
    PlacedMethod,
    find_methods,
    recording_inits,
)
from jdml.aggregate.mean_gradients import MeanGradientsSettings, is_compressed_mean, read_settings
from jdml.communicate.codecs import Codec
from jdml.communicate.compression import Compression, keeps_errors, split_feedback
from jdml.compiler.gradient_passes.fp8_scales import get_fp8_scales
from jdml.compiler.gradient_passes.frozen import filter_trainable
from jdml.compiler.pipeline.pipeline import Pipeline
from jdml.compiler.task import LossTask, NetworkRemedy
from jdml.sharding.mesh import WORKERS
from jdml.step.build.workers.region import WorkerRegion
from jdml.step.layout.offload import HOST
from jdml.train.step.moving_average import MovingAverage
from jdml.train.task.masks import MaskChoice
from jdml.train.task.model_changes import LossEffects
from jdml.train.task.options import TrainerOptions
from jdml.train.task.per_worker_loss import PerWorkerLossReason
from jdml.train.task.pure_loss import ModelLoss
from jdml.train.task.sync_reason import SyncReason
from jdml.train.task.user_mesh.model_tracer import ModelTracer

RULES_VERSION = 6
"""The version of a Trainer's state, which its checkpoints record. A higher one is refused."""


@dataclasses.dataclass(frozen=True, kw_only=True, eq=False)
class Task(LossTask):
    """A loss, the shapes of its arguments, and its optimizer.

    Attributes:
      model_loss: The user's loss as a pure function. It also rebuilds the model from arrays.
      initial_state: The shapes of the model's state as the user creates it.
      effects: The side effects of the loss on the model.
      frozen: The paths of the parameters that the optimizer does not change.
      tied: The shared weights that ``frozen=`` selects only by a later path, such as an embedding
        that it names as ``head``.
      optimized: The parameters that the optimizer receives, with None for the others.
      trained: The parameters in the training state, including frozen ones that the loss overwrites.
      masks: Whether the masks in the user's Optax chain get ``params/dense`` or just ``dense``.
      optimizer: The user's chain, adapted to the tree of ``trained``.
      per_worker_reason: Why each worker computes a separate loss; None if there is one global loss.
      is_batch_placed: Whether the example batch, and so each later batch, is already on a mesh.
      custom_pipeline: The user's loss, if it is itself a ``Pipeline``.
      state_specs: The specs of the arrays in ``initial_state`` that annotations shard, by path.
      has_rounds: Whether several workers have separate weights and exchange only in some steps.
        They may still average their metrics and the model's state in every step.
      has_auto_local_steps: Whether ``local_steps="auto"`` has turned even that off.
      sync_reason: Why ``local_steps="auto"`` has not, if the workers have rounds.
      has_annotated_specs: Whether annotations have changed any of the inferred specs.
      has_static_fields: Whether jdml has found arrays in the batch that all examples share, and
        has given them None in ``sample_dims``.
    """

    options: TrainerOptions
    model_loss: ModelLoss
    initial_state: PyTree
    effects: LossEffects
    frozen: frozenset[str]
    tied: frozenset[str]
    optimized: PyTree
    masks: MaskChoice
    optimizer: optax.GradientTransformation
    per_worker_reason: PerWorkerLossReason | None
    is_batch_placed: bool
    custom_pipeline: Pipeline | None
    state_specs: Mapping[str, PartitionSpec] = dataclasses.field(default_factory=dict)
    has_rounds: bool = False
    has_auto_local_steps: bool = False
    sync_reason: SyncReason | None = None
    has_annotated_specs: bool = False
    has_static_fields: bool = False

    @property
    def tracer(self) -> ModelTracer:
        """Calls the user's code on the user's mesh."""
        return self.model_loss.call.tracer

    @property
    def loss_per_worker(self) -> bool:
        """Whether each worker computes a separate loss on its shard of the batch."""
        return self.per_worker_reason is not None

    @property
    def workers_share_loss(self) -> bool:
        """Whether there are workers, and they compute one loss on the whole batch."""
        return self.has_workers and not self.loss_per_worker

    @property
    def local_steps(self) -> bool:
        """Whether the workers exchange nothing between their rounds."""
        return self.has_auto_local_steps or self.options.asks_for_local_steps

    @property
    def average(self) -> MovingAverage | None:
        """The moving average that the model's state holds, if any."""
        return self.model_loss.average

    @property
    def stage_layers(self) -> list[int]:
        """The number of layers in each stage of ``custom_pipeline``; empty without one.

        The arrangement of the pipeline's parameters depends on these numbers.
        """
        return list(self.custom_pipeline.division.layers) if self.custom_pipeline else []

    @property
    def reserved_roles(self) -> list[str]:
        """The mesh axes that jdml needs for itself, so that annotations may not shard over them."""
        roles = [WORKERS] if self.has_workers else []
        if not self.has_custom_pipeline:  # An automatic pipeline assigns the layers to its stages.
            roles.append("stage")
        return roles

    @property
    def allows_stages(self) -> bool:
        """Whether the mesh search may choose a pipeline."""
        options = self.options
        has_conflict = any(
            x is not None for x in (options.fsdp_codec, options.specs, options.privacy)
        )
        has_scales = self.scales_loss or get_fp8_scales(self.model_state)
        return self.auto_shards_activations and not (has_conflict or has_scales)

    @property
    def network_remedies(self) -> Mapping[NetworkRemedy, str]:
        """Templates of advice on how to wait less for the network; empty if none applies."""
        options = self.options
        if self.has_workers or options.fsdp_codec is not None or options.privacy is not None:
            return {}
        # These tie the weights to the present axes, to which a remedy would give other roles.
        has_own_axes = self.tracer.user is not None and self.tracer.user.needs_translation
        if has_own_axes or options.zero or options.specs is not None or options.rules:
            return {}
        remedies: dict[NetworkRemedy, str] = {
            "codec": "pass {mesh}optimizer=optax.chain("
            "jdml.aggregate.mean_gradients('data', jdml.communicate.codecs.int8()), optimizer)",
            "fsdp codec": "pass {mesh}fsdp_codec=jdml.communicate.codecs.int8()",
            "local steps": "pass {mesh}optimizer=optax.chain("
            "optimizer, jdml.aggregate.average_params('data', every={every}))",
        }
        if self.allows_stages and options.mesh is not None:  # Otherwise the search has tried it.
            remedies["pipeline"] = "pass {mesh}micro_batches={micro_batches}"
        return remedies

    @property
    def trusts_low_estimates(self) -> bool:
        """Whether a step with a low memory estimate runs even if XLA reports it as too large."""
        return not self.has_annotated_specs and self.options.privacy is None

    def for_mesh_search(self, num_devices: int) -> Self:
        """Predicts from the optimizer's description whether the workers' weights will differ.

        Only the declared state shows this for certain, but declaring it needs the mesh.
        """
        task = super().for_mesh_search(num_devices)
        if not self.workers_share_loss:
            return task
        if any(method.exchanges == "weights" for method in self.find_methods(num_devices)):
            return task.replace(per_worker_reason=PerWorkerLossReason.WEIGHTS_DIFFER)
        return task

    def find_methods(self, num_workers: int) -> list[MethodDescription]:
        """Returns the distributed methods in the optimizer, without building the step."""
        methods: list[PlacedMethod] = []
        self._eval_shape_on_worker(
            lambda params: methods.extend(find_methods(self.optimizer.init, params)), num_workers
        )
        return [method.description for method in methods]

    @functools.cached_property
    def _data_compression(self) -> Compression:
        """The codec of the chain's ``mean_gradients``, if that is the only method."""
        if not self.has_workers or self.options.privacy is not None:
            return None
        found: list[MeanGradientsSettings] = []

        def find_settings(params: PyTree) -> None:
            with recording_inits() as calls:
                self.optimizer.init(params)
            if len(calls) == 1 and is_compressed_mean(calls[0].description):
                found.append(read_settings(calls[0]))

        self._eval_shape_on_worker(find_settings, num_workers=2)
        if not found or found[0].uncompressed is not None:
            return None
        return found[0].codec

    @property
    def data_codec(self) -> Codec | None:
        codec, _ = split_feedback(self._data_compression)
        return codec if isinstance(codec, Codec) else None

    @property
    def has_error_feedback(self) -> bool:
        return keeps_errors(self._data_compression)

    def count_optimizer_bytes(self, num_workers: int) -> float:
        """Returns the device memory of one worker's optimizer state and moving average."""
        trained = filter_trainable(self.trained)
        size: float = sum(_leaf_bytes(self._eval_shape_on_worker(self.optimizer.init, num_workers)))
        # Offloaded state is moved to the devices for one weight at a time.
        if self.options.optimizer_memory == HOST:
            size *= max(_leaf_bytes(trained)) / sum(_leaf_bytes(trained))
        return size + (sum(_leaf_bytes(self.model_state["average"])) if self.average else 0)

    def _eval_shape_on_worker(self, init: Callable[[PyTree], PyTree], num_workers: int) -> PyTree:
        """Returns the shapes of ``init(params)`` on one of ``num_workers``; ``()`` if it raises."""
        trained = filter_trainable(self.trained)
        mesh: Any = AbstractMesh((num_workers,), (WORKERS,), (AxisType.Auto,))
        region = WorkerRegion(mesh, WORKERS if self.has_workers else ())
        try:
            with jax.set_mesh(None):
                return region.trace(init, (trained,), False)[0]
        except ValueError:  # The optimizer needs another number of workers; the step reports that.
            return ()


def _leaf_bytes(tree: PyTree) -> list[int]:
    return [x.size * x.dtype.itemsize for x in jax.tree.leaves(tree)]
