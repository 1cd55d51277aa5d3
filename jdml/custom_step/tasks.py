"""Presents each loss of a custom step to the planner, as a ``LossTask``.

The planner expects the Trainer's ``loss(params, model_state, batch, key)``. A site's weights,
shared arrays and batch are three flat lists, which become the first three arguments.
"""

import dataclasses
from collections.abc import Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.sharding import PartitionSpec as P

from jdml.communicate.codecs import Codec
from jdml.compiler.drivers.loss import apply_precision_option
from jdml.compiler.gradient_passes.accumulation.planner import AccumulationPlanner
from jdml.compiler.planning.ragged import apply_grouped_matmuls
from jdml.compiler.task import LossTask, NetworkRemedy, PureLoss
from jdml.custom_step.analysis.roles import StepAnalysis
from jdml.custom_step.analysis.sites import LossSite
from jdml.custom_step.gradient_call import FlatFunction
from jdml.custom_step.options import JitOptions
from jdml.step.layout.offload import HOST, get_share_on_device

Arrays = list[Any]


@dataclasses.dataclass(frozen=True, kw_only=True, eq=False)
class SiteTask(LossTask):
    """The loss of a gradient call. Its arguments are the lists of :func:`group_operands`.

    Attributes:
      site: The gradient call.
      other_bytes: The size of the step's state and weights, except for those that the loss reads.
      is_only_loss: Whether the step has no other loss, which might not support the ``seq`` axis.
      examples: Describes the step's batch, since the loss's operands have no names.
    """

    options: JitOptions
    site: LossSite
    other_bytes: int
    is_only_loss: bool
    examples: str

    def describe_examples(self) -> str:
        return self.examples

    def count_optimizer_bytes(self, num_workers: int) -> float:
        return self.other_bytes

    @property
    def is_traced(self) -> bool:
        return True

    @property
    def param_paths(self) -> list[str]:
        paths = self.site.loss.paths
        return [*paths, *["a frozen weight"] * (len(self.params) - len(paths))]

    @property
    def allows_stages(self) -> bool:
        # The estimates omit that the layers of a Python loop move, so the user has to ask for it.
        options = self.options
        size = options.mesh.get("stage", 1) if isinstance(options.mesh, Mapping) else 1
        if size == "auto":
            is_excluded = options.workers or options.fsdp_codec or options.loss_per_part
            return not is_excluded and options.precision != "float16"
        return size != 1

    @property
    def data_codec(self) -> Codec | None:
        return self.options.codec if self.options.uncompressed is None else None

    @property
    def prefers_data_parallelism(self) -> bool:
        return self.options.codec is not None

    @property
    def network_remedies(self) -> Mapping[NetworkRemedy, str]:
        options = self.options
        # With several losses, the time of one is not that of the step.
        if options.codec or options.fsdp_codec or options.workers or not self.is_only_loss:
            return {}
        remedies: dict[NetworkRemedy, str] = {
            "codec": "pass {mesh}codec=jdml.communicate.codecs.int8()",
            "fsdp codec": "pass {mesh}fsdp_codec=jdml.communicate.codecs.int8()",
        }
        if not options.has_pins:
            remedies["local steps"] = (
                "pass {mesh}workers='data', create the state with step.init, and use the "
                "optimizer optax.chain(optimizer, jdml.aggregate.average_params('data', "
                "every={every}))"
            )
        # A pipeline does not support float16, and its micro-batches would be further parts.
        allows_pipeline = options.precision != "float16" and not options.loss_per_part
        if allows_pipeline and self.auto_shards_activations:
            remedies["pipeline"] = "scan the layers, and pass {mesh}micro_batches={micro_batches}"
        return remedies

    @property
    def loss_per_worker(self) -> bool:
        return self.options.workers is not None

    @property
    def auto_shards_activations(self) -> bool:
        return self.is_only_loss and super().auto_shards_activations


def make_site_task(analysis: StepAnalysis, site: LossSite, options: JitOptions) -> SiteTask:
    """Returns the task for one of the step's losses."""
    shapes = [jax.ShapeDtypeStruct(aval.shape, aval.dtype) for aval in site.loss.jaxpr.in_avals]
    weights, shared, batch = jax.eval_shape(lambda operands: group_operands(site, operands), shapes)
    num_params = site.loss.num_params
    # The frozen weights follow the trained ones, and the path of a list item is its index.
    frozen_paths = set(map(str, range(num_params, len(weights))))
    resident = list_resident_leaves(analysis)
    state_bytes = analysis.count_bytes(resident)
    if options.optimizer_memory == HOST:
        offloaded = analysis.count_bytes([i for i in resident if i in analysis.optimizer_leaves])
        state_bytes -= int(offloaded * (1 - get_share_on_device(weights[:num_params])))
    weight_bytes = sum(weight.size * weight.dtype.itemsize for weight in weights)
    return SiteTask(
        site=site,
        loss=apply_precision_option(as_pure_loss(site, site.loss.evaluate), options),
        params=weights,
        model_state=shared,
        batch=batch,
        trained=weights[:num_params] + [None] * len(frozen_paths),
        has_workers=False,  # With workers, the planner sees only one.
        scales_loss=True,  # Whether float16 needs a loss scale is up to the user's step.
        options=dataclasses.replace(
            options,
            sample_dims=list(site.batch.values()) or [0],
            frozen=frozen_paths.__contains__ if frozen_paths else None,
            specs=None if options.rules is None else P(),  # Rules apply to the step's arguments.
        ),
        other_bytes=max(state_bytes - weight_bytes, 0),
        is_only_loss=len(analysis.sites) == 1,
        examples=analysis.describe_examples(),
    )


def find_accumulation_obstacle(task: SiteTask, count: int, device: Any) -> str:
    """Returns the reason why micro-batches would change a loss, or ``""``."""
    task, _ = apply_grouped_matmuls(task, device, 1)  # A sort by expert would mix the examples.
    arguments = task.loss, task.params, task.model_state, task.batch, task.sample_dims
    report = AccumulationPlanner(*arguments, task.loss_axes, task.options.frozen).report(count)
    return "" if report.is_exact else str(report.reason)


def group_operands(site: LossSite, operands: Sequence[Any]) -> tuple[Arrays, Arrays, Arrays]:
    """Returns the ``(weights, shared arrays, batch)`` among the operands of a gradient call.

    If the loss draws its own examples, the batch is an unused array that tells their number.
    """
    weights = [operands[position] for position in site.weights]
    shared = [operands[position] for position in site.shared]
    batch = [operands[position] for position in site.batch]
    return weights, shared, batch or [jnp.zeros(site.batch_size, bool)]


def as_pure_loss(site: LossSite, evaluate: FlatFunction) -> PureLoss:
    """Gives a flat loss the Trainer's signature. Its aux outputs take the place of the state."""
    positions = [*site.weights, *site.shared, *site.batch]

    def pure_loss(weights: Arrays, shared: Arrays, batch: Arrays, key: Any) -> Any:
        # Not strict, because the placeholder batch of `group_operands` has no position.
        operands = dict(zip(positions, (*weights, *shared, *batch), strict=False))
        value, *aux = evaluate(*(operands[position] for position in sorted(positions)))
        return value, ({}, aux)

    return pure_loss


def list_updated_leaves(analysis: StepAnalysis) -> list[int]:
    """Returns the leaves whose memory the step could reuse for their new values."""
    unchanged = set(analysis.reused.values()) | analysis.step.pure.kept
    updated = []
    for leaf, result in sorted(analysis.successors.items()):
        if leaf not in unchanged and result not in analysis.reused:
            updated.append(leaf)
    return updated


def list_copied_leaves(analysis: StepAnalysis) -> list[int]:
    """Returns the state that is in memory twice during a step, because it is not donated."""
    updated = (index for index in list_updated_leaves(analysis) if index not in analysis.batch_dims)
    return [index for index in updated if not analysis.step.infos[index].is_donated]


def list_resident_leaves(analysis: StepAnalysis) -> list[int]:
    """Returns the leaves other than the batch, once for each copy in memory during a step."""
    others = [index for index in range(len(analysis.leaves)) if index not in analysis.batch_dims]
    return others + list_copied_leaves(analysis)
