"""A mesh for a model and a batch, with the rules that place both on it, and its peak FLOPs."""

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
from jdml._typing import PyTree
from jdml.communicate import codecs, compress_fsdp
from jdml.models import Transformer, TransformerConfig
from jdml.models.transformer.config import Remat
from jdml.partition.pipeline.staged_loss import StagedLoss
from jdml.plan.chips.device_memory import MemoryBudget, get_memory_budget
from jdml.plan.chips.hardware import find_chip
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
from jdml.recipes.layout.training import DecoderProgram, Training, program_of
from jdml.recipes.parse.unset import as_given
from jdml.runtime.wording import format_bytes
from jdml.sharding import Rules, make_mesh, overlap_options
from jdml.sharding.explicit import get_array_spec
from jdml.sharding.platforms import first_device, platform
from jdml.train import Privacy, make_evaluate
from jdml.train.loss_scale import with_loss_scale
from jdml.train.step.assembly import assemble_step, get_batch_axes
from jdml.train.step.frozen import FrozenSelector
from jdml.trainer import Trainer


class DecoderPolicy(NamedTuple):
    """The two options with which a command saves memory: micro-batches, and what is recomputed."""

    accumulate: int
    remat: Remat


@dataclasses.dataclass(frozen=True)
class DeviceLayout:
    """The result of :func:`choose_layout`.

    Attributes:
      mesh: Has the axes data, fsdp and model, and those of the others that are longer than 1.
      sizes: The sizes of all axes, and the pipeline's schedule and micro-batches.
      work: What is divided, with the options that chose the layout.
      changes: Fields of the model's configuration that the mesh needs. They change no result.
      step_rules: The rules inside a training step and an evaluation, without a codec.
      memory_budget: The memory of a device.
      memory_policies: The policies that the user's options allow, from the fastest on.
      measured: The bytes of a device by the compiler, if it was asked.
      privacy: The noise and clipping of a private step; it has :attr:`batch` rows on average.
      padding: A private step takes so many times :attr:`batch` rows; it skips most of the padding.
    """

    workers: ClassVar[str] = "data"

    mesh: Mesh
    sizes: plan.Layout
    work: Workload
    changes: dict[str, Any]
    step_rules: Rules
    memory_budget: MemoryBudget
    memory_policies: Sequence[DecoderPolicy] = ()
    measured: float | None = None
    privacy: Privacy | None = None
    padding: int = 1

    @property
    def options(self) -> LayoutOptions:
        return self.work.options

    @property
    def batch(self) -> int:
        """Rows of a step, over all workers."""
        return self.work.batch

    @property
    def eval_batch(self) -> int:
        """Rows that an evaluation reads at once: one micro-batch, which needs no more memory."""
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
        """Bytes of a device for training: by the compiler if it was asked, else by the formulas."""
        return self.measured or self.estimate.training

    @property
    def fits(self) -> bool:
        return self.needed <= self.memory_budget.usable

    @property
    def shortage(self) -> str:
        """The two figures behind :attr:`fits`, as a clause."""
        needed, usable = format_bytes(self.needed), format_bytes(self.memory_budget.usable)
        if math.isinf(self.needed):
            return f"the compiler rejects it for a device that has {usable} available"
        return f"it needs about {needed} on a device that has {usable} available"

    @property
    def remedy(self) -> str:
        """A clause with the options that would still save memory."""
        return remedy(self.work, self.sizes, list(self.mesh.devices.flat), self.memory_budget)

    @property
    def memory_policy(self) -> DecoderPolicy:
        return DecoderPolicy(int(self.options.accumulate), as_given(self.work.shape.remat))

    def with_memory_policy(self, division: DecoderPolicy) -> "DeviceLayout":
        """The same mesh with another accumulation and recomputation."""
        options = dataclasses.replace(self.options, accumulate=division.accumulate)
        shape = dataclasses.replace(self.work.shape, remat=division.remat)
        work = dataclasses.replace(self.work, options=options, shape=shape)
        sizes = with_micro_batches(with_pipeline(self.sizes.sizes, options), options, self.batch)
        return dataclasses.replace(
            self, sizes=sizes, work=work, changes=work.changes(sizes), measured=None
        )

    @property
    def rules(self) -> Rules:
        """The rules that place the model. Sequences stay whole, so they also serve to generate."""
        rules = self.step_rules.replace(seq=None, layers=None)
        if self.sizes.stage == 1:
            return rules
        if has_equal_stages(self.work.shape, self.sizes):
            return rules.replace(layers="stage")
        embed = "stage" if self.options.zero else ("fsdp", "stage")  # see training.py
        return rules.replace(embed=embed).for_activations(embed=None)

    @property
    def sample_rules(self) -> Rules:
        """The rules for writing a few texts, which all devices share; experts are gathered."""
        return self.rules.replace(batch=None, experts=None)

    @property
    def num_workers(self) -> int:
        return self.sizes.data

    @property
    def batch_axes(self) -> tuple[str, ...]:
        """The axes that shard the samples of a worker."""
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
            f"remat {self.changes.get('remat')}, to re-gather weights in the backward pass": "remat"
            in self.changes,
            f"ZeRO-{self.options.zero}": self.options.zero > 0,
            "chosen by the planner": self.options.mesh.auto,
        }
        said = "; ".join(note for note, holds in notes.items() if holds)
        axes = " × ".join(f"{axis}={size}" for axis, size in self.mesh.shape.items())
        kind = f"{self.platform} device{'s' * (devices.size > 1)}"
        text = f"{devices.size} {kind} as {axes}"
        return f"{text} ({said})" if said else text

    def shapes_of(self, batch: PyTree, rows: int | None = None) -> PyTree:
        """The shapes of such a batch on the mesh; by default with the rows of a step."""
        rows, where = rows or self.batch * self.padding, self.batch_sharding
        return jax.tree.map(
            lambda x: jax.ShapeDtypeStruct((rows, *x.shape[1:]), x.dtype, sharding=where), batch
        )

    def program(self, model: Transformer, frozen: FrozenSelector | None = None) -> DecoderProgram:
        """The parameters and the loss of a model with ``changes`` that ``rules`` have placed."""
        return program_of(model, self.mesh, self.sizes, frozen)

    def trainer_options(self, program: DecoderProgram) -> dict[str, Any]:
        """The keywords with which ``jdml.Trainer`` runs a program on this layout."""
        return self._step_options(program) | {
            "mesh": self.mesh,
            "specs": jax.tree.map(get_array_spec, program.params),
            # The decoder fuses and recomputes by its configuration, and fit_to_memory checks it.
            "fuse_attention": False,
            "memory": math.inf,
            # Micro-batches are weighed by their tokens. Each draws and routes on its own.
            "loss_per_part": True,
            "optimizer_paths": "full",
            "console": Console(quiet=True),  # a command says what it has chosen by its own options
        }

    def trainer(
        self,
        program: DecoderProgram,
        tx: optax.GradientTransformation,
        batch: PyTree,
        **options: Any,
    ) -> Trainer:
        """A Trainer for rows like those of ``batch``; float16 gets a dynamic loss scale."""
        if self.work.shape.dtype == "float16":
            tx = with_loss_scale(tx, self.workers)
        options = self.trainer_options(program) | options
        return Trainer(program.params, program.loss_fn, tx, self.shapes_of(batch), **options)

    def _step_options(self, program: DecoderProgram) -> dict[str, Any]:
        rules = self.step_rules
        if self.options.fsdp_codec != "none":
            rules = compress_fsdp(rules, getattr(codecs, self.options.fsdp_codec)())
        return {
            "rules": rules,
            "zero": self.options.zero,
            "accumulate": self.options.accumulate * self.padding,
            "frozen": program.frozen,
            "privacy": self.privacy,
        }

    def training(
        self,
        model: Transformer,
        tx: optax.GradientTransformation,
        *,
        frozen: FrozenSelector | None = None,
        skip_not_finite: bool = False,
        local_steps: bool = False,
    ) -> Training:
        """The step and the evaluation of :meth:`program`, for a loop without the Trainer.

        A model that computes in float16 gets a dynamic loss scale, unless ``tx`` has one. The
        workers agree on it in every step, so ``local_steps`` then has no effect.

        Args:
          model: With ``changes``, and placed by ``rules``; or its shapes with shardings.
          tx, frozen, skip_not_finite, local_steps: As for :func:`jdml.train.make_step`.
        """
        program = self.program(model, frozen)
        if model.config.dtype == "float16":
            tx, local_steps = with_loss_scale(tx, self.workers), False
        step_fns = assemble_step(
            program.loss_fn,
            tx,
            self.mesh,
            has_workers=True,
            mapping=StagedLoss.mapping if self.sizes.stage > 1 else None,
            skip_not_finite=skip_not_finite,
            local_steps=local_steps,
            compiler_options=overlap_options(self.mesh),
            **self._step_options(program),
        )
        evaluate = make_evaluate(program.loss_fn, self.mesh, self.step_rules)
        return Training(step_fns, program.params, evaluate, program.graphdef, program.stages)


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
      adapters: Their rank, if only adapters are trained.
      frozen_dtype: How the other parameters are then stored.
      devices: All devices by default.

    Raises:
      ValueError: the mesh does not divide the devices, the model or the batch; or with
        ``--mesh.auto`` no mesh fits. The message is one line.
    """
    devices = list(devices or jax.devices())
    slices = num_slices(options.mesh, devices)
    work = Workload(options, shape, batch, seq_len, adapters, frozen_dtype, slices)
    room = get_memory_budget(devices, options.mesh.memory)
    if options.mesh.auto:
        sizes = fastest_mesh(work, devices, room)
    else:
        sizes = sizes_of(options, len(devices), shape)
    if reason := work.refusal(sizes):
        raise ValueError(reason)
    if not options.mesh.auto:
        sizes = with_micro_batches(sizes, options, batch)
    crossing = "stage" if sizes.data % slices else "data"
    mesh = make_mesh(sizes.sizes, dcn={crossing: slices}, devices=devices)
    rules = make_decoder_rules(shape, sizes)
    if options.fsdp_codec != "none":  # weights would cross the axis of the experts without it
        rules = rules.replace(embed="fsdp").for_activations(embed=None)
    if options.zero:  # ZeRO shards what FSDP would
        rules = rules.replace(embed=None)
    if shape.vocab_size % sizes.model:
        rules = rules.replace(vocab=None)
    return DeviceLayout(mesh, sizes, work, work.changes(sizes), rules, room)


def peak_flops(layout: DeviceLayout) -> float | None:
    """Operations per second of all chips in bfloat16; None for CPUs and for unknown chips."""
    chip = find_chip(first_device(layout.mesh).device_kind)
    return chip.flops * layout.mesh.devices.size if chip else None


def flops_per_token(shape: TransformerConfig, seq_len: int, adapters: bool) -> float:
    """Operations that training needs for a token, without recomputation and masked scores.

    A weight that a token meets takes 2 operations forward and 4 backward; with adapters 2 backward,
    because it has no gradient. A pair of positions takes 12 for each element of the heads,
    and the delta rule 18 for each element of its states.

    Reference: Chowdhery et al., "PaLM: Scaling Language Modeling with Pathways", 2022, appendix B
    (model FLOPs utilization).
    """
    looked_up = 0 if shape.tie_embeddings else shape.vocab_size
    looked_up += shape.max_seq_len if shape.positions == "learned" else 0
    weights = shape.num_active_params - looked_up * shape.embed_dim
    weights -= shape.vocab_size * shape.num_layers * (shape.parts.layer_embed_dim or 0)

    def keys_per_query(has_window: bool) -> float:
        reach = min(shape.window or seq_len, seq_len) if has_window else seq_len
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
