"""A step for a task on a mesh, which can be lowered and compiled without any array."""

import contextlib
import dataclasses
import functools
from typing import Any, Literal

import jax
from jax.sharding import Mesh, PartitionSpec

from jdml._typing import PyTree
from jdml.partition.pipeline.staged import StagedLoss
from jdml.plan.traced.analysis import analysis_of
from jdml.rewrite import LayerPipeline
from jdml.rewrite.quantize import with_request
from jdml.sharding import WITHOUT_GPUS, compiling_without_gpus, overlap_options, specs
from jdml.sharding.fit import num_parts
from jdml.sharding.paths import broadcast_specs
from jdml.sharding.platforms import platform
from jdml.sharding.quantized.marks import Request
from jdml.train import Step, TrainState
from jdml.train.step.assembly import assemble_step, lower_for_shapes, sample_axes
from jdml.train.step.validate import check_batch
from jdml.trainer.choose.sequence import check_sequence, splits_positions
from jdml.trainer.task.loss import PureLoss
from jdml.trainer.task.task import Task


@dataclasses.dataclass(frozen=True)
class MemoryChoice:
    """What ``fit_memory`` has chosen. JSON can hold its fields, so that a restart need not search.

    Attributes:
      accumulate: The number of micro-batches.
      fraction, others: The arguments of ``remat_blocks``.
      pieces: The argument of ``in_pieces``, or 1 without pieces.
      size: The bytes of a step on a device: the compiler's if it was asked, else estimated.
      least_budget: The usable bytes of a device, below which the choice must be made again.
      lines: What it adds to the candidate's lines.
      shown: The lines on the result that were shown at once.
    """

    accumulate: int
    fraction: float
    others: Literal["none", "dots"]
    pieces: int
    size: float
    least_budget: float
    lines: tuple[str, ...]
    shown: tuple[str, ...]

    def __post_init__(self) -> None:
        for name in ("lines", "shown"):  # JSON returns lists
            object.__setattr__(self, name, tuple(getattr(self, name)))


@dataclasses.dataclass(frozen=True, eq=False)
class Candidate:
    """All choices for a task. ``Trainer.explain`` prints those of the candidate that is run.

    Its step reuses the program that was compiled from :meth:`lower`.

    Attributes:
      task: What is trained.
      mesh: The mesh.
      specs: The spec of each parameter.
      loss: The task's loss, after the rewrites that have been chosen.
      first_lines: What the constructor has chosen, and why.
      lines: The same for the rewrites.
      fsdp_request: How FSDP sends weights and gradients; None leaves it to the compiler.
      pipeline: The pipeline in which the loss runs, if the mesh has stages.
      pieces: In how many pieces the loss computes its largest array.
      memory_choice: How the step was made to fit; None if its memory has not been checked.
      headroom: How many times the step would fit into a device, once that is known.
    """

    task: Task
    mesh: Mesh
    specs: PyTree
    loss: PureLoss
    first_lines: tuple[str, ...] = ()
    lines: tuple[str, ...] = ()
    fsdp_request: Request | None = None
    pipeline: LayerPipeline | None = None
    pieces: int = 1
    memory_choice: MemoryChoice | None = None
    headroom: float = 0

    @property
    def has_pieces(self) -> bool:
        """Whether the loss computes huge arrays in pieces."""
        return self.pieces > 1

    def with_loss(self, loss: PureLoss, *lines: str) -> "Candidate":
        """The same with a rewritten loss, and lines that say what has changed."""
        return dataclasses.replace(self, loss=loss, lines=(*self.lines, *lines))

    def noting(self, *lines: str, **known: Any) -> "Candidate":
        """The same step, with more that is known of it; it keeps its traces and its program."""
        noted = dataclasses.replace(self, lines=(*self.lines, *lines), **known)
        vars(noted).update(vars(self) | vars(noted))  # the cached properties
        return noted

    def takes_rows(self, rows: int) -> bool:
        """Whether the step can take a batch with so many rows, fewer than the example has."""
        task, parts = self.task, num_parts(self.sample_axes, self.mesh)
        # Other processes may have whole batches, and the user's pipeline has its own micro-batches.
        if self.made.step.placer.is_local or task.has_own_pipeline:
            return False
        count = task.accumulate * (self.pipeline.micro_batches if self.pipeline else 1)
        if rows % (parts * count) == 0:
            return True
        # One program takes any batch, but every device may then compute all of it.
        is_plain = count == 1 and not task.has_workers and task.is_left_to_jdml
        return is_plain and self.pipeline is None and rows * parts <= self.headroom * task.num_rows

    @property
    def sample_axes(self) -> tuple[str, ...]:
        """The axes that divide the batch."""
        return sample_axes(self.mesh)

    @functools.cached_property
    def made(self) -> Step:
        """The result of ``make_step``."""
        task, options = self.task, self.task.options
        has_state = bool(jax.tree.leaves(task.model_state))
        loss = self.loss if has_state else _without_state(self.loss)
        if self.pipeline is not None:
            loss = dataclasses.replace(self.pipeline, loss_fn=loss)
        elif task.given_pipeline is not None and task.has_own_pipeline and not has_state:
            # The step constrains and checks a pipeline only if no other function hides it.
            loss = task.given_pipeline
        made = assemble_step(
            loss if self.fsdp_request is None else with_request(loss, self.fsdp_request),
            task.optimizer,
            self.mesh,
            has_workers=task.has_workers,
            specs=self.specs,
            accumulate=task.accumulate,
            compiler_options=self.compiler_options,
            mapping=StagedLoss.mapping if task.has_own_pipeline and task.has_workers else None,
            model_state=self._state_mode() if has_state else None,
            before_step=None if task.average is None else task.average.advanced,
            whole_batch=task.whole_batch and not task.has_own_pipeline,
            diagnostics=True,
            frozen=options.frozen,
            privacy=options.privacy,
            sample_dims=options.sample_dims,
            host_batch=options.host_batch,
            loss_per_part=options.loss_per_part,
            rules=options.rules,
            zero=options.zero,
            optimizer_memory=options.optimizer_memory,
            skip_not_finite=options.skip_not_finite,
            local_steps=options.local_steps,
            constrain_activations=options.constrain_activations,
        )
        made.step.caller, made.step.rules_version = "Trainer", task.rules
        return made

    @property
    def compiler_options(self) -> dict[str, Any]:
        """Those for the overlap of collectives with computation, unless the user has set them.

        The step leaves out those that are None, and those that the compiler rejects.
        """
        absent = WITHOUT_GPUS if self._has_absent_gpus else {}
        return overlap_options(self.mesh) | absent | (self.task.options.compiler_options or {})

    @property
    def _has_absent_gpus(self) -> bool:
        return platform(self.mesh) == "gpu" and self.mesh.devices.flat[0] not in jax.devices()

    def _state_mode(self) -> Literal["mean", "local"]:
        # To average a moving average of the parameters in every step would cost an all-reduce of
        # the whole model. Local states are averaged when they are read.
        is_local = self.task.average is not None or self.task.options.local_steps
        return "local" if self.task.has_workers and is_local else "mean"

    @functools.cached_property
    def abstract(self) -> TrainState:
        """The shapes and shardings of the training state."""
        key = jax.eval_shape(jax.random.key, 0)
        return self.made.init.abstract(self.task.params, key, self.task.model_state)

    def check(self) -> None:
        """Refuses options that do not work together, and a batch that its parts do not divide."""
        _ = self.abstract
        step, accumulate = self.made.step, self.task.accumulate
        if step.workers or accumulate > 1 or step.privacy:
            batch, dims = self.task.batch, step.placer.dims_of(self.task.batch)
            check_batch(batch, self.mesh, step.workers, accumulate, step.batch_axes, dims)

    def lower(self) -> jax.stages.Lowered:
        """The lowered step, for the task's batch."""
        step, task = self.made.step, self.task
        with self._for_its_devices():
            return lower_for_shapes(step, self.abstract, task.batch, is_placed=task.is_batch_placed)

    def check_hosts(self) -> None:
        """Raises ``ValueError`` in every process unless all would compile this step."""
        self.made.step.check_hosts("Trainer", self.lower)

    def lines_on_options(self) -> list[str]:
        """The options for overlap that the compiler gets, and all that it rejects."""
        with self._for_its_devices():
            options = self.made.step.compiler_options
            passed, overlap = options.passed, overlap_options(self.mesh)
        values = ", ".join(f"{name}={passed[name]}" for name in overlap if name in passed)
        line = f"the compiler's options for overlapping collectives: {values or 'none'}"
        return [*([line] if overlap else []), *options.dropped.values()]

    def _for_its_devices(self) -> contextlib.AbstractContextManager[None]:
        return compiling_without_gpus() if self._has_absent_gpus else contextlib.nullcontext()


def plain_candidate(task: Task, mesh: Mesh, given_specs: PyTree = None) -> Candidate:
    """The task with its own loss; the specs are given, follow from rules, or are inferred."""
    if given_specs is None:
        if (rules := task.options.rules) is not None:
            given_specs = specs(task.params, mesh, rules)
        elif mesh.shape.get("expert", 1) > 1 or task.has_own_pipeline:
            cause = "a pipeline of your own" if task.has_own_pipeline else "the axis 'expert'"
            example = "pipe.specs(...)" if task.has_own_pipeline else "presets.expert_parallel()"
            raise ValueError(
                f"Trainer: the specs for {cause} are not inferred. Pass rules= or specs=, such as "
                f"{example}."
            )
        elif mesh.shape.get("fsdp", 1) == mesh.shape.get("model", 1) == 1:
            given_specs = PartitionSpec()
        else:
            # The estimate of the memory uses the same trace.
            analysis = analysis_of(task.loss, task.params, task.batch, **task.keywords_of_loss)
            given_specs = analysis.specs(mesh.shape)
    flat = [x or PartitionSpec() for x in broadcast_specs(given_specs, task.params)]
    plain = Candidate(
        task, mesh, jax.tree.unflatten(jax.tree.structure(task.params), flat), task.loss
    )
    if splits_positions(task, mesh):
        plain = plain.with_loss(task.loss, *check_sequence(task, mesh, plain.specs))
    plain.check()
    return plain


def _without_state(loss: PureLoss) -> Any:
    def stateless(params: PyTree, batch: PyTree, key: jax.Array) -> tuple[jax.Array, Any]:
        value, (metrics, _) = loss(params, (), batch, key)
        return value, metrics

    return stateless
