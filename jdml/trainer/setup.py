"""A program on its mesh: all that a ``Trainer`` has decided, without any array."""

import dataclasses
import functools
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import jax
from jax.sharding import Mesh

from jdml._typing import PyTree
from jdml.sharding.platforms import first_device
from jdml.train.history import History
from jdml.train.saving.record import Json
from jdml.trainer.attention import find_fusion
from jdml.trainer.candidate import Candidate, plain_candidate
from jdml.trainer.codec import FsdpChoice
from jdml.trainer.costs import Costs
from jdml.trainer.explain import first_lines
from jdml.trainer.inference import Inference
from jdml.trainer.memory import MemoryOptions, fit_memory
from jdml.trainer.mesh import given_mesh, layout_of, planned_mesh
from jdml.trainer.nan_search import NanSearch
from jdml.trainer.pipeline import StageOptions, pipeline_lines
from jdml.trainer.precision import cost_lines, precision_lines
from jdml.trainer.program import Program
from jdml.trainer.task import RULES, WORKERS, Task


@dataclasses.dataclass(frozen=True, kw_only=True)
class LayoutOptions:
    """The arguments of ``Trainer`` that say how its program is laid out and rewritten."""

    mesh: Mapping[str, int] | Mesh | None
    devices: Sequence[Any] | None
    specs: PyTree
    fuse_attention: bool
    memory: MemoryOptions
    fsdp: FsdpChoice
    stages: StageOptions


class Setup:
    """Chooses the mesh and the specs at once, and the rewrites when the step is first needed.

    Args:
      program: What is trained.
      options: What the user has chosen.
      own: The arrays that the Trainer has on the devices already.
      say: Shows a line.
      rules: The version of the rules under which the run has begun.
      whole_batch: Whether micro-batches give the whole batch's result, where they can.

    Attributes:
      loss: The user's loss as a pure function.
      masks: How the optimizer is called.
      plain: The step without the rewrites.
      inference: Evaluates and predicts.
      lines: What has been chosen so far.
    """

    def __init__(
        self,
        program: Program,
        options: LayoutOptions,
        own: PyTree,
        say: Callable[[str], None],
        rules: int = RULES,
        whole_batch: bool = True,
    ) -> None:
        self.program, self.options, self._say = program, options, say
        self.loss, task = program.task(rules, whole_batch)
        on_precision = precision_lines(task)
        devices = options.devices or jax.devices()
        mesh = None if options.mesh is None else given_mesh(options.mesh, options.devices)
        device = devices[0] if mesh is None else first_device(mesh)
        self._fusion = find_fusion(task, device, options.fuse_attention)
        self._fusion, task = self._fusion.with_divisible_cudnn(task, mesh)
        used = devices if mesh is None else list(mesh.devices.flat)
        self._costs = Costs(self._fusion.task, used, options.memory.remat)
        if mesh is None:
            mesh, reason = self._planned_mesh(task, devices, own)
        elif (idle := len(devices) - mesh.size) > 0 and not isinstance(options.mesh, Mesh):
            reason = f"as given, which leaves {idle} idle"
        else:
            reason = "as given"
        masks = program.masks(mesh.shape.get(WORKERS, 1))
        self.masks = masks if rules == RULES else masks.as_in_0_4()
        self.masks.warn()
        task = program.with_masks(task, self.masks)
        plain = plain_candidate(task, mesh, options.fsdp.specs(task, mesh, options.specs))
        self.plain = plain = options.stages.applied_to(options.fsdp.applied_to(plain))
        self.inference = Inference(
            self.loss, plain, self._rewritten, options.memory, program.reader, say
        )
        if self._costs.knows_speed:
            memory = options.memory.budget(used).usable
            on_precision += cost_lines(self._costs.case(layout_of(mesh), memory))
        self.lines = [
            *first_lines(plain, reason),
            *program.lines(self.loss),
            *self.masks.lines,
            *on_precision,
            *pipeline_lines(plain),
        ]
        self._chosen: Candidate | None = None

    def _planned_mesh(self, task: Task, devices: Sequence[Any], own: PyTree) -> tuple[Mesh, str]:
        options, fusion = self.options, self._fusion
        budget = options.memory.left_beside_others(devices, own)
        allows_stages = (
            not options.fsdp.has_codec and options.specs is None and not task.scales_loss
        )
        mesh, reason = planned_mesh(self._costs, budget, fusion.advice, allows_stages)
        return options.fsdp.planned(task, mesh, reason)

    @property
    def task(self) -> Task:
        """What is trained."""
        return self.plain.task

    def chosen(self, own: PyTree) -> Candidate:
        """The step that is run; it is chosen once, beside the Trainer's ``own`` arrays.

        This is the one place where the loss is rewritten. Each choice takes a candidate and returns
        one: ``candidate.with_loss(rewritten, line)``. It may compile a few candidates, and the step
        then reuses the program of the chosen one. No choice may change the loss's value.
        """
        if self._chosen is None:
            options, say = self.options, self._say
            fused = self._fusion.applied_to(self.plain, say)
            costs = self._costs
            if fused.loss is not costs.task.loss:  # with seq, short attention is fused too
                task = dataclasses.replace(fused.task, loss=fused.loss)
                costs = Costs(task, costs.devices, options.memory.remat)
            fitting = fit_memory(fused, costs, options.memory, own, say, self._fusion.advice)
            self._chosen = options.fsdp.explained(fitting, say)
            self.inference.follow(self._chosen)
            if (step := self._chosen.made.step).privacy is None:  # its noise cannot be repeated
                step.history = History(NanSearch(step))
        return self._chosen

    def _rewritten(self, function: Callable[..., Any]) -> Callable[..., Any]:
        """Another function of the parameters, with the step's precision and attention."""
        return self._fusion.rewritten(self.program.in_precision(function), self.plain)

    def for_run(self, record: Json) -> "Setup":
        """The setup for a run with this newest checkpoint, or for a new one without any."""
        rules = record.get("inputs", {}).get("rules", 1) if record else RULES
        if rules > RULES:
            raise ValueError(f"Trainer: jdml {record['jdml']} has begun this run; upgrade to it.")
        self.loss.check_run(record.get("leaves", ()))
        differs = self._has_given_parts or self.program.depends_on_rules or self.masks.is_new
        return self._of_0_4 if differs and rules < RULES else self

    @property
    def _has_given_parts(self) -> bool:
        """Whether the user has asked for micro-batches; the Trainer's own never change a result."""
        has_stages = self.plain.pipeline is not None and self.options.mesh is not None
        return has_stages or self.task.accumulate > 1

    @functools.cached_property
    def _of_0_4(self) -> "Setup":
        self._say("this run goes on by the rules of jdml 0.4, under which it has begun")
        options = dataclasses.replace(self.options, mesh=self.plain.mesh, devices=None)
        return Setup(
            self.program, options, (), self._say, rules=1, whole_batch=not self._has_given_parts
        )
