"""A program on its mesh: all that a ``Trainer`` has decided, without any array."""

import dataclasses
import functools
import time
from collections.abc import Callable
from typing import Any

import jax
from jax.sharding import Mesh

from jdml._checks import abridged
from jdml._typing import PyTree
from jdml.rewrite import group_ragged_dots
from jdml.runtime.garbage import collecting_rarely
from jdml.sharding.platforms import first_device
from jdml.train.running.history import History
from jdml.train.saving.record import Json
from jdml.train.step.assembly import WORKERS
from jdml.trainer.build.candidate import Candidate, plain_candidate
from jdml.trainer.choose import kept_plan
from jdml.trainer.choose.attention import find_fusion
from jdml.trainer.choose.codec import FsdpChoice
from jdml.trainer.choose.costs import Costs
from jdml.trainer.choose.memory import fit_memory, left_beside_others, unknown_to_estimate
from jdml.trainer.choose.mesh import given_mesh, layout_of, planned_mesh
from jdml.trainer.choose.pipeline import pipeline_lines, with_pipeline
from jdml.trainer.debug.nan_search import NanSearch
from jdml.trainer.explain import mesh_lines
from jdml.trainer.inference.evaluator import Inference
from jdml.trainer.task.precision import cost_lines, precision_lines
from jdml.trainer.task.program import Program
from jdml.trainer.task.ragged import find_grouping
from jdml.trainer.task.task import RULES, Task, rules_of


class Setup:
    """Chooses the mesh and the specs at once, and the rewrites when the step is first needed.

    Args:
      program: What is trained.
      own: The arrays that the Trainer has on the devices already.
      say: Shows a line.
      rules: The version of the rules under which the run has begun.
      whole_batch: Whether micro-batches give the whole batch's result, where they can.
      mesh: The mesh, if it has been chosen before.

    Attributes:
      loss: The user's loss as a pure function.
      masks: How the optimizer is called.
      plain: The step without the rewrites.
      inference: Evaluates and predicts.
      plan: The plan that a run has kept, until the step is chosen; then that step's, if any.
    """

    def __init__(
        self,
        program: Program,
        own: PyTree,
        say: Callable[[str], None],
        rules: int = RULES,
        whole_batch: bool = True,
        mesh: Mesh | None = None,
    ) -> None:
        self.program, self.options, self._say = program, program.options, say
        self._fsdp, options = FsdpChoice(self.options.fsdp_codec), self.options
        self._chosen: Candidate | None = None
        self._is_compared = False
        self.plan: Json = {}
        self._of_0_4 = functools.cache(self._as_in_0_4)
        if mesh is None and not options.plans_mesh:
            mesh = given_mesh(options.mesh, options.devices)
        devices = list(options.devices or jax.devices() if mesh is None else mesh.devices.flat)

        # 1. The loss, in its precision and with grouped matmuls.
        self.loss, task = program.task(rules, whole_batch)
        on_precision = precision_lines(task)
        device = devices[0] if mesh is None else first_device(mesh)
        task, on_groups = find_grouping(task, device)
        # 2. Which attention can be fused, because the costs of every mesh depend on that.
        fusion = find_fusion(task, device, options.fuse_attention)
        self._fusion, task = fusion.with_divisible_cudnn(task, mesh)
        self._costs = Costs(self._fusion.task, devices, options.remat)
        self._unknown = unknown_to_estimate(task)
        # 3. The mesh.
        mesh, reason = self._planned_mesh(task, own) if mesh is None else self._as_given(mesh)
        # 4. The paths that the optimizer's masks see.
        masks = program.masks(mesh.shape.get(WORKERS, 1))
        self.masks = masks if rules == RULES else masks.as_in_0_4()
        self.masks.warn()
        task = program.with_masks(task, self.masks)
        # 5. The specs of the weights, how FSDP sends them, and the stages.
        plain = plain_candidate(task, mesh, self._fsdp.specs(task, mesh, options.specs))
        plain = with_pipeline(self._fsdp.applied_to(plain))

        lines = [*mesh_lines(plain, reason), *program.lines(self.loss), *self.masks.lines]
        lines += [*on_precision, *self._cost_lines(task, mesh), *on_groups, *pipeline_lines(plain)]
        self.plain = plain.noting(first_lines=tuple(lines))
        self.inference = Inference(self.loss, self.plain, self._rewritten, program.reader, say)

    def _planned_mesh(self, task: Task, own: PyTree) -> tuple[Mesh, str]:
        options = self.options
        if task.has_own_pipeline:
            raise ValueError("Trainer: the loss runs a pipeline; pass that pipeline's mesh=.")
        budget = left_beside_others(options, self._costs.devices, own)
        allows_stages = (
            options.fsdp_codec is None and options.specs is None and not task.scales_loss
        )
        advice = self._fusion.advice
        mesh, reason = planned_mesh(self._costs, budget, advice, allows_stages, self._unknown)
        return (mesh, reason) if options.mesh else self._fsdp.planned(task, mesh, reason)

    def _as_given(self, mesh: Mesh) -> tuple[Mesh, str]:
        idle = len(self.options.devices or jax.devices()) - mesh.size
        may_be_unmeant = idle > 0 and not isinstance(self.options.mesh, Mesh)
        return mesh, f"as given, which leaves {idle} idle" if may_be_unmeant else "as given"

    def _cost_lines(self, task: Task, mesh: Mesh) -> list[str]:
        costs, options = self._costs, self.options
        if not (costs.knows_speed and options.limits_memory) or task.has_own_pipeline:
            return []
        return cost_lines(costs.case(layout_of(mesh), options.budget(costs.devices).usable))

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
                costs = Costs(task, costs.devices, options.remat)
            started = time.perf_counter()
            self._chosen = self._fsdp.explained(self._within_memory(fused, costs, own), say)
            self._chosen.made.step.seconds_waited += time.perf_counter() - started
            self.inference.follow(self._chosen)
            if (step := self._chosen.made.step).privacy is None:  # its noise cannot be repeated
                step.history = History(NanSearch(step))
        return self._chosen

    def check_hosts(self) -> None:
        """Compares the processes' chosen steps once, before the optimizer's state is created."""
        if self._chosen is not None and not self._is_compared:
            self._chosen.check_hosts()
            self._is_compared = True

    @collecting_rarely()
    def _within_memory(self, fused: Candidate, costs: Costs, own: PyTree) -> Candidate:
        advice, unknown = self._fusion.advice, self._unknown
        is_checked = self.options.limits_memory
        program = kept_plan.fingerprint(self.plain, bool(unknown)) if is_checked else ""
        known = kept_plan.choice_in(self.plan, program) if self.plan else None
        fitting = fit_memory(fused, costs, own, self._say, advice, known=known, unknown=unknown)
        choice = fitting.memory_choice
        self.plan = {} if choice is None else kept_plan.as_json(choice, program)
        return fitting

    @property
    def about_model(self) -> Json:
        """What a reader of the checkpoints needs besides their arrays."""
        decay = self.loss.average and float(self.loss.average.decay)
        about = {
            "ema": decay,
            "adapters": self.loss.form.adapters,
            "plan": self.plan,
            "stage_layers": self.task.stage_layers,
        }
        return {name: x for name, x in about.items() if x}

    def _rewritten(self, function: Callable[..., Any]) -> Callable[..., Any]:
        """Another function of the parameters, with the step's precision, matmuls and attention."""
        function = self.program.in_precision(function)
        function = group_ragged_dots(function, device=first_device(self.plain.mesh))
        return self._fusion.rewritten(function, self.plain)

    def for_run(self, record: Json) -> "Setup":
        """The setup for a run with this newest checkpoint, or for a new one without any."""
        rules = rules_of(record)
        if rules > RULES:
            raise ValueError(f"Trainer: jdml {record['jdml']} has begun this run; upgrade to it.")
        self.loss.check_run(record.get("leaves", ()))
        differs = self._has_given_parts or self.program.depends_on_rules or self.masks.is_new
        # The add_lora of 0.4 reached fewer layers. A new adapter adds nothing while it is frozen.
        adapters = self.program.adapters_not_in(record.get("leaves", ()))
        setup = self._of_0_4(adapters) if (differs or adapters) and rules < RULES else self
        if setup._chosen is None:
            setup.plan = record.get("plan", {})
        return setup

    @property
    def _has_given_parts(self) -> bool:
        """Whether the user has asked for micro-batches; the Trainer's own never change a result."""
        has_stages = self.plain.pipeline is not None and self.options.mesh is not None
        return (has_stages or self.task.accumulate > 1) and not self.options.loss_per_part

    def _as_in_0_4(self, new_adapters: frozenset[str]) -> "Setup":
        self._say("this run goes on by the rules of jdml 0.4, under which it has begun")
        program = self.program
        if new_adapters:
            program = program.freezing(new_adapters)
            self._say(
                f"it has begun without {abridged(sorted(new_adapters), 3)}, which stay frozen"
            )
        whole_batch, mesh = not self._has_given_parts, self.plain.mesh
        return Setup(program, (), self._say, rules=1, whole_batch=whole_batch, mesh=mesh)
