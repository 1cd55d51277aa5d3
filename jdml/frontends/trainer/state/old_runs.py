"""Selects the planner for a run, so that runs from earlier releases resume unchanged.

A checkpoint stores the behavior version (see ``jdml._behavior``) with which its run was started. If
a newer default would change the result of the user's task, the run gets a separate planner with the
old behavior. Otherwise it shares the planner, and the compiled step, of new runs.
"""

import functools
from collections.abc import Callable
from pathlib import Path

import jax

from jdml._behavior import TrainerBehavior
from jdml._checks import abridged
from jdml.compiler.analysis.ragged import RAGGED_MATMULS
from jdml.compiler.step_plan import is_revisable
from jdml.frontends.trainer.planning.pipeline import check_stage_boundaries
from jdml.frontends.trainer.planning.planner import StepPlanner
from jdml.frontends.trainer.state.lineage import checkpoint_folder
from jdml.frontends.trainer.task.make import find_unsaved_adapters, with_behavior
from jdml.frontends.trainer.task.task import Task, get_run_behavior
from jdml.sharding.paths import leaves_with_paths
from jdml.tracing.primitives import OpKind, get_op_kind, get_primitive_name
from jdml.tracing.walk import walk_equations
from jdml.train.saving.reading import newest_record
from jdml.train.saving.record import Json


class RunPlanners:
    """The planner for new runs (``new``), and lazily created planners for earlier behaviors."""

    def __init__(self, new: StepPlanner, log: Callable[[str], None]) -> None:
        self.new, self._log = new, log
        self._get_old_planner = functools.cache(self._make_old_planner)

    def for_folder(self, folder: Path) -> StepPlanner:
        """Returns the planner for the run in a folder, or for a new run there.

        Raises:
          ValueError: the run cannot resume with this task.
        """
        record, task = newest_record(checkpoint_folder(folder)), self.new.task
        _check_compatible(task, record, folder)
        if (behavior := get_run_behavior(record)) > TrainerBehavior.latest():
            raise ValueError(f"Trainer: jdml {record['jdml']} started this run; upgrade to it.")
        task.model_loss.check_resumable(record.get("leaves", ()))
        adapters: frozenset[str] = frozenset()
        if not behavior.adapts_all_layers:
            # A new adapter does not change the model's output while it is frozen.
            adapters = find_unsaved_adapters(task, record.get("leaves", ()))
        if not adapters:
            behavior = self._upgrade(behavior)
        is_latest = behavior == TrainerBehavior.latest()
        planner = self.new if is_latest else self._get_old_planner(behavior, adapters)
        planner.use_saved_plan(record.get("plan", {}))
        return planner

    def _upgrade(self, behavior: TrainerBehavior) -> TrainerBehavior:
        """Returns the newest behavior that treats this task in the same way as ``behavior``."""

        def differences(x: TrainerBehavior) -> tuple[list[bool], list[str]]:
            return self._compare_updates(x), self._describe_differences(x)

        latest = TrainerBehavior.latest()
        while behavior < latest and differences(behavior) == differences(behavior.successor()):
            behavior = behavior.successor()
        return behavior

    def _compare_updates(self, behavior: TrainerBehavior) -> list[bool]:
        """For each flag on the loss or the optimizer, returns whether it is needed but missing."""
        task, effects = self.new.task, self.new.task.effects
        return [
            not behavior.ema_warmup and bool(task.options.ema),
            not behavior.keeps_model_writes and bool(effects.written or effects.widened),
            not behavior.exact_accumulation and self._has_user_micro_batches,
            not behavior.short_optimizer_paths and task.masks.depends_on_short_paths,
        ]

    @property
    def _has_user_micro_batches(self) -> bool:
        """Whether the user requested micro-batches; automatic ones never change the result."""
        task, pipeline = self.new.task, self.new.current.plan.stages.value
        has_stages = pipeline is not None and task.options.mesh is not None
        return (has_stages or task.accumulate > 1) and not task.options.loss_per_part

    @functools.cached_property
    def _needs_exact_experts(self) -> bool:
        """Whether the user's micro-batches are exact, but would be averaged without that flag."""
        if not self._has_user_micro_batches:
            return False
        built = self.new.current
        # A kernel is split as a whole, whatever it contains.
        equations = walk_equations(built.task.jaxpr, lambda x: get_op_kind(x) is OpKind.KERNEL)
        has_ragged_matmul = any(get_primitive_name(x) in RAGGED_MATMULS for x in equations)
        if (pipeline := built.plan.stages.value) is not None:
            return has_ragged_matmul and pipeline.is_exact
        built.lower()  # creates the report
        if (report := built.get_split_report()) is None:
            return False
        return report.is_exact and (has_ragged_matmul or report.needs_hoisting)

    def _averages_experts(self, behavior: TrainerBehavior) -> bool:
        return not behavior.exact_experts and self._needs_exact_experts

    def _describe_differences(self, behavior: TrainerBehavior) -> list[str]:
        """Returns a phrase for each way in which a run of 0.5 or later differs from a new run."""
        task, phrases = self.new.task, []
        if behavior.exact_accumulation and self._averages_experts(behavior):
            phrases.append("the results of the micro-batches are averaged")
        if not behavior.shared_loss and task.workers_share_loss:
            phrases.append("each worker has a loss of its own, on its part of the batch")
        if not behavior.one_message_exchange and self.new.current.sends_one_message:
            phrases.append("the exchange has two phases")
        if not behavior.auto_local_steps and task.has_auto_local_steps:
            phrases.append(
                "the workers wait for each other in every step, unless you pass local_steps=True"
            )
        if not behavior.waits_for_round_end and task.has_rounds:
            phrases.append("evaluations and checkpoints do not wait for the end of a round")
        # A revisable mesh is planned again on every resume, so its layout is no part of the run.
        has_fixed_layout = not is_revisable(self.new.current.plan.mesh)
        if not behavior.keeps_annotations and task.has_annotated_specs and has_fixed_layout:
            phrases.append(
                "the specs are inferred, and the model's annotations apply only with rules="
            )
        has_large_state = bool(self.new.current.large_state_paths)
        if not behavior.shards_large_state and has_large_state and has_fixed_layout:
            phrases.append("optimizer state without a weight's shape is not sharded")
        if not behavior.fp8_scales_per_token and task.has_decoder_in_fp8:
            phrases.append(
                "all tokens share one scale in the decoder's fp8, so later ones affect earlier ones"
            )
        return phrases

    def _make_old_planner(
        self, behavior: TrainerBehavior, new_adapters: frozenset[str]
    ) -> StepPlanner:
        """Creates the planner for an earlier behavior, and tells the user that it applies."""
        if new_adapters or any(self._compare_updates(behavior)):
            self._log("this run resumes with the behavior of jdml 0.4, which started it")
        else:
            phrases = self._describe_differences(behavior)
            self._log(f"this run resumes as it was started: {'; '.join(phrases)}")
        if new_adapters:
            self._log(
                f"it was started without {abridged(sorted(new_adapters), 3)}, which stay frozen"
            )
        whole_batch = behavior.exact_accumulation or not self._has_user_micro_batches
        whole_batch = whole_batch and not self._averages_experts(behavior)
        task = with_behavior(self.new.task, behavior, new_adapters, whole_batch)
        self.new.keep_mesh()
        return StepPlanner(task, (), self._log, self.new.current.plan.mesh)


def _check_compatible(task: Task, record: Json, folder: Path) -> None:
    """Raises ``ValueError`` if the run's ``ema=``, adapters or stages do not match the task."""
    had_average = any(x.startswith("model_state/average") for x in record.get("leaves", ()))
    has_average = any(x.startswith("average") for x, _ in leaves_with_paths(task.model_state))
    # A step without any model state ignores the saved model state.
    if record and had_average != has_average and jax.tree.leaves(task.model_state):
        raise ValueError(
            f"Trainer: the run in {folder} was started {'with' if had_average else 'without'} "
            "ema=, and must resume that way. To change that, restore it with its original "
            "options, and give its model to a new Trainer with another folder."
        )
    for path, saved in record.get("adapters", {}).items():
        if (given := task.model_loss.structure.adapters.get(path, saved)) != saved:
            raise ValueError(
                f"Trainer: the run in {folder} has adapters with {saved}, but the model's "
                f"have {given}. Give add_lora the run's values, or use another folder."
            )
    check_stage_boundaries(task, record.get("stage_layers", ()), f"the run in {folder}")
