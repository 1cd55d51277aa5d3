"""Builds the mesh and sharding rules for ``jdml train`` and ``jdml finetune``.

:func:`choose_layout` turns the options into a :class:`DeviceLayout`, which estimates memory and
configures the Trainer. A worker is one data-parallel replica. The module also counts the FLOPs
needed to report model FLOPs utilization.
"""

import dataclasses
import functools
import math
from collections.abc import Sequence
from typing import Any, ClassVar, NamedTuple

import jax
import optax
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P
from rich.console import Console

from jdml import plan
from jdml._typing import FrozenSelector, PyTree
from jdml.communicate import codecs, compress_fsdp
from jdml.compiler.costs.chips.device_memory import MemoryBudget, get_memory_budget
from jdml.compiler.costs.chips.hardware import find_chip
from jdml.compiler.costs.chips.topology import describe_bandwidth
from jdml.compiler.planning.budget import RETRY_SHARE
from jdml.models import Transformer, TransformerConfig
from jdml.models.transformer.config import Remat
from jdml.plan.decoder.sharding import has_equal_stages, make_decoder_rules
from jdml.recipes.layout.automatic import MemoryEstimate, estimate, fastest_mesh, remedy
from jdml.recipes.layout.options import LayoutOptions
from jdml.recipes.layout.sizes import (
    Workload,
    num_slices,
    sizes_of,
    with_micro_batches,
    with_pipeline,
)
from jdml.recipes.layout.training import DecoderProgram, program_of
from jdml.recipes.parse.unset import as_given
from jdml.runtime.wording import format_bytes
from jdml.sharding import Rules, make_mesh
from jdml.sharding.mesh import get_batch_axes
from jdml.sharding.platforms import first_device, platform
from jdml.sharding.user_mesh.explicit import get_array_spec
from jdml.train import Privacy
from jdml.train.loss_scale import with_loss_scale
from jdml.trainer import Trainer


class DecoderPolicy(NamedTuple):
    """A memory policy: the number of gradient accumulation micro-batches, and the remat mode."""

    accumulate: int
    remat: Remat


@dataclasses.dataclass(frozen=True)
class DeviceLayout:
    """The mesh, sharding rules and memory settings of a run, from :func:`choose_layout`.

    Attributes:
      mesh: Has the axes data, fsdp and model, and any other axis whose size exceeds 1.
      sizes: The sizes of all axes, and the pipeline's schedule and micro-batches.
      work: The model and batch to shard, with the options that chose the layout. ``work.shape`` is
        the model's config.
      changes: Model config overrides that the mesh requires. They do not affect results.
      step_rules: The sharding rules for training steps and evaluation, without a codec.
      memory_budget: The memory available on one device.
      memory_policies: The policies among which the planner may choose, fastest first.
      has_saved_policy: Whether the policy is the one with which a stopped run used this mesh.
      measured: Bytes per device according to the compiler; None if not measured.
      privacy: The DP-SGD noise and clipping. A step then has :attr:`batch` examples on average.
      padding: A DP-SGD batch is padded to ``padding * batch`` examples. The step skips most of the
        padding.
      note: What ``--mesh.auto`` has done about the mesh of a resumed run.
    """

    workers: ClassVar[str] = "data"

    mesh: Mesh
    sizes: plan.Layout
    work: Workload
    changes: dict[str, Any]
    step_rules: Rules
    memory_budget: MemoryBudget
    memory_policies: Sequence[DecoderPolicy] = ()
    has_saved_policy: bool = False
    measured: float | None = None
    privacy: Privacy | None = None
    padding: int = 1
    note: str = ""

    @property
    def options(self) -> LayoutOptions:
        return self.work.options

    @property
    def batch(self) -> int:
        """The global batch size, in sequences."""
        return self.work.batch

    @property
    def eval_batch(self) -> int:
        """The evaluation batch size: one micro-batch, so it needs no more memory than training."""
        return self.batch // self.options.accumulate

    @property
    def seq_len(self) -> int:
        return self.work.seq_len

    @property
    def num_slices(self) -> int:
        """Number of groups of devices that the slow network connects."""
        return self.work.num_slices

    @property
    def platform(self) -> str:
        return platform(self.mesh)

    @functools.cached_property
    def estimate(self) -> MemoryEstimate:
        return estimate(self.work, self.sizes, list(self.mesh.devices.flat))

    @property
    def needed(self) -> float:
        """Training bytes per device: the compiler's figure if available, else the estimate."""
        return self.measured or self.estimate.training

    @property
    def fits(self) -> bool:
        return self.needed <= self.memory_budget.usable

    @property
    def max_bytes(self) -> float:
        """The bytes per device above which a run is refused. A CPU's memory has no hard limit."""
        budget = self.memory_budget
        if self.options.mesh.memory is None:
            return math.inf if self.platform == "cpu" else budget.limit
        # A stopped run only gets a warning for --mesh.memory, so that its command resumes it.
        return budget.limit if self.has_saved_policy else budget.usable

    @property
    def shortage(self) -> str:
        """The required and the available memory, worded for an error message."""
        needed, usable = format_bytes(self.needed), format_bytes(self.memory_budget.usable)
        if math.isinf(self.needed):
            return f"the compiler rejects it for a device that has {usable} available"
        return f"it needs about {needed} on a device that has {usable} available"

    @property
    def remedy(self) -> str:
        """Advice for an error message: the options that would reduce memory further."""
        return remedy(self.work, self.sizes, list(self.mesh.devices.flat), self.memory_budget)

    @property
    def remedy_after_failure(self) -> str:
        """Advice for a run that has run out of memory, although its plan was within the budget."""
        if self.platform == "cpu" or self.memory_policy in self.memory_policies[-1:]:
            return self.remedy
        fixed_bytes = min(self.estimate.fixed, self.needed)
        usable = fixed_bytes + RETRY_SHARE * (self.needed - fixed_bytes)
        return f"run again with --mesh.memory {usable / 1e9:.3g}, or {self.remedy}"

    @property
    def memory_policy(self) -> DecoderPolicy:
        return DecoderPolicy(int(self.options.accumulate), as_given(self.work.shape.remat))

    def with_memory_policy(self, policy: DecoderPolicy) -> DeviceLayout:
        """Returns the layout with different gradient accumulation and remat settings."""
        options = dataclasses.replace(self.options, accumulate=policy.accumulate)
        shape = dataclasses.replace(self.work.shape, remat=policy.remat)
        work = dataclasses.replace(self.work, options=options, shape=shape)
        sizes = with_micro_batches(with_pipeline(self.sizes.sizes, options), options, self.batch)
        return dataclasses.replace(
            self, sizes=sizes, work=work, changes=work.changes(sizes), measured=None
        )

    @property
    def rules(self) -> Rules:
        """The model's sharding rules. Sequences are unsharded, so they also work for generation."""
        rules = self.step_rules.replace(seq=None, layers=None)
        if self.sizes.stage == 1:
            return rules
        if has_equal_stages(self.work.shape, self.sizes):
            return rules.replace(layers="stage")
        # Unequal stages cannot be shards of the layer dim, so the stage axis shards the weights'
        # embed dim instead, as in FSDP (see training.py).
        embed = "stage" if self.options.zero else ("fsdp", "stage")
        return rules.replace(embed=embed).for_activations(embed=None)

    @property
    def sample_rules(self) -> Rules:
        """The rules for generating sample text: the batch is replicated, experts are gathered."""
        return self.rules.replace(batch=None, experts=None)

    @property
    def num_workers(self) -> int:
        return self.sizes.data

    @property
    def batch_axes(self) -> tuple[str, ...]:
        """The axes that shard a worker's batch."""
        return get_batch_axes(self.mesh)[1:]

    @property
    def batch_sharding(self) -> NamedSharding:
        return NamedSharding(self.mesh, P((self.workers, *self.batch_axes)))

    @property
    def data_sharding(self) -> NamedSharding | None:
        """Where batches are placed; they stay on the host for GPUs that are not attached."""
        return self.batch_sharding if self.options.gpus is None else None

    def __str__(self) -> str:
        sizes, devices = self.sizes, self.mesh.devices
        notes = {
            f"{self.num_slices} slices": self.num_slices > 1,
            sizes.pipeline: sizes.stage > 1,
            f"{self.changes.get('attention')} attention": sizes.seq > 1,
            f"FSDP in {self.options.fsdp_codec}": self.options.fsdp_codec != "none",
            f"remat {self.changes.get('remat')}, to re-gather weights in the backward pass": (
                "remat" in self.changes
            ),
            f"ZeRO-{self.options.zero}": self.options.zero > 0,
            "chosen by the planner": self.options.mesh.auto,
            self.note: bool(self.note),
        }
        if self.options.mesh.auto and (topology := self.work.topology([*devices.flat])).has_network:
            is_given = self.options.mesh.bandwidth is not None
            notes[describe_bandwidth(topology, "--mesh.bandwidth", is_given)] = True
        details = "; ".join(note for note, holds in notes.items() if holds)
        axes = " × ".join(f"{axis}={size}" for axis, size in self.mesh.shape.items())
        kind = f"{self.platform} device{'s' * (devices.size > 1)}"
        text = f"{devices.size} {kind} as {axes}"
        return f"{text} ({details})" if details else text

    def shapes_of(self, batch: PyTree, rows: int | None = None) -> PyTree:
        """Returns an abstract, sharded ``batch`` of ``rows`` examples (default: one step's)."""
        rows, where = rows or self.batch * self.padding, self.batch_sharding
        return jax.tree.map(
            lambda x: jax.ShapeDtypeStruct((rows, *x.shape[1:]), x.dtype, sharding=where), batch
        )

    def program(self, model: Transformer, frozen: FrozenSelector | None = None) -> DecoderProgram:
        """Returns the parameters and loss of a model built with ``changes`` and ``rules``."""
        return program_of(model, self.mesh, self.sizes, frozen)

    def trainer_options(self, program: DecoderProgram) -> dict[str, Any]:
        """The keywords with which ``jdml.Trainer`` runs a program on this layout."""
        rules = self.step_rules
        if self.options.fsdp_codec != "none":
            rules = compress_fsdp(rules, getattr(codecs, self.options.fsdp_codec)())
        return {
            "rules": rules,
            "zero": self.options.zero,
            "accumulate": self.options.accumulate * self.padding,
            # Micro-batches are weighted by token count. Each draws random numbers and routes to
            # experts independently.
            "loss_per_part": True,
            "frozen": program.frozen,
            "privacy": self.privacy,
            "mesh": self.mesh,
            "specs": jax.tree.map(get_array_spec, program.params),
            # The decoder's config controls fusion and remat, which plan_memory has chosen.
            "fuse_attention": False,
            "memory": math.inf,
            "optimizer_paths": "full",
            "console": Console(quiet=True),  # The command reports its choices itself.
        }

    def trainer(
        self,
        program: DecoderProgram,
        tx: optax.GradientTransformation,
        batch: PyTree,
        **options: Any,
    ) -> Trainer:
        """Returns a Trainer for examples like ``batch``; float16 gets a dynamic loss scale."""
        if self.work.shape.dtype == "float16":
            tx = with_loss_scale(tx, self.workers)
        options = self.trainer_options(program) | options
        return Trainer(program.params, program.loss_fn, tx, self.shapes_of(batch), **options)


def choose_layout(
    options: LayoutOptions,
    shape: TransformerConfig,
    batch: int,
    seq_len: int,
    *,
    adapters: int = 0,
    frozen_dtype: str = "float32",
    devices: Sequence[Any] | None = None,
) -> DeviceLayout:
    """The layout that the options ask for; loads and compiles nothing.

    Args:
      options: The options of the mesh.
      shape: The model.
      batch: Sequences per step, over all workers.
      seq_len: Tokens per sequence.
      adapters: The LoRA rank, if only adapters are trained.
      frozen_dtype: How the other parameters are then stored.
      devices: All devices by default.

    Raises:
      ValueError: the mesh does not divide the devices, the model or the batch; or with
        ``--mesh.auto`` no mesh fits. The message is one line.
    """
    devices = list(devices or jax.devices())
    slices = num_slices(options.mesh, devices)
    work = Workload(options, shape, batch, seq_len, adapters, frozen_dtype, slices)
    budget = get_memory_budget(devices, options.mesh.memory)
    if options.mesh.auto:
        sizes = fastest_mesh(work, devices, budget)
    else:
        sizes = sizes_of(options, len(devices), shape)
    if reason := work.refusal(sizes):
        raise ValueError(reason)
    if not options.mesh.auto:
        sizes = with_micro_batches(sizes, options, batch)
    cross_slice_axis = "stage" if sizes.data % slices else "data"
    mesh = make_mesh(sizes.sizes, dcn={cross_slice_axis: slices}, devices=devices)
    rules = make_decoder_rules(shape, sizes)
    # Otherwise weights would be sent uncompressed over the expert axis.
    if options.fsdp_codec != "none":
        rules = rules.replace(embed="fsdp").for_activations(embed=None)
    if options.zero:  # ZeRO shards what FSDP would
        rules = rules.replace(embed=None)
    if shape.vocab_size % sizes.model:
        rules = rules.replace(vocab=None)
    return DeviceLayout(mesh, sizes, work, work.changes(sizes), rules, budget)


def peak_flops(layout: DeviceLayout) -> float | None:
    """Operations per second of all chips in bfloat16; None for CPUs and for unknown chips."""
    chip = find_chip(first_device(layout.mesh).device_kind)
    return chip.flops * layout.mesh.devices.size if chip else None


def flops_per_token(shape: TransformerConfig, seq_len: int, adapters: bool) -> float:
    """Returns the training FLOPs per token, excluding remat and masked attention scores.

    Each active weight costs 2 FLOPs forward and 4 backward, or 2 backward with adapters, because a
    frozen weight needs no gradient. Attention costs 12 per pair of positions and element of the
    heads, and the delta rule 18 per element of its states.

    Reference: Chowdhery et al., "PaLM: Scaling Language Modeling with Pathways", 2022, appendix B
    (model FLOPs utilization).
    """
    # Embedding lookups cost no FLOPs. A tied table still counts, because it is also the head.
    embedding_rows = 0 if shape.tie_embeddings else shape.vocab_size
    embedding_rows += shape.max_seq_len if shape.positions == "learned" else 0
    weights = shape.num_active_params - embedding_rows * shape.embed_dim
    weights -= shape.vocab_size * shape.num_layers * (shape.parts.layer_embed_dim or 0)

    def keys_per_query(has_window: bool) -> float:
        reach = min(shape.window or seq_len, seq_len) if has_window else seq_len
        # Under a causal mask, this is the mean of min(i, reach) over positions i = 1 … seq_len.
        return reach - reach * (reach - 1) / (2 * seq_len) if shape.causal else seq_len

    scores = sum(
        keys_per_query(shape.has_window[layer]) * stack.config.head_dim
        for stack in shape.stacks
        for layer in stack.layers
        if stack.mixer == "attention"
    )
    delta = shape.delta
    states = sum(shape.has_delta) * math.prod(delta.values) * delta.key_dim if delta else 0
    return (4 if adapters else 6) * weights + 12 * scores * shape.num_heads + 18 * states
