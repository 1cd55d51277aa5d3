"""The first phase of planning: chooses the kernels, the mesh and the weights' specs for a loss.

This phase determines how the training state is sharded. It only traces and uses cost models;
nothing is compiled. The second phase (:mod:`.memory_plan`) chooses rematerialization, micro-batches
and chunking when the step is first needed.

Each choice is a ``Decision``: a ``value``, who chose it (the user or jdml), and the reason.
"""

from collections.abc import Sequence
from typing import Any

import jax
from jax.sharding import Mesh, PartitionSpec

from jdml._typing import PyTree
from jdml.compiler.options import PlanOptions
from jdml.compiler.passes import apply_attention_fusion
from jdml.compiler.planning import attention, fsdp_exchange
from jdml.compiler.planning.costs import TaskCosts
from jdml.compiler.planning.experts import recommend_expert_axis
from jdml.compiler.planning.memory import compute_available_budget, find_unestimated_operation
from jdml.compiler.planning.mesh import mesh_to_layout, plan_mesh, resolve_mesh
from jdml.compiler.planning.precision import describe_dtype_costs, describe_precision
from jdml.compiler.planning.ragged import apply_grouped_matmuls
from jdml.compiler.planning.sequence import choose_sequence
from jdml.compiler.task import LossTask, LossTaskT
from jdml.plan.step_plan import NO_REMAT, Decision, StepPlan, get_decision_source
from jdml.plan.traced.analysis import get_loss_analysis
from jdml.rewrite.ragged.group import find_ragged_dots
from jdml.runtime.wording import counted
from jdml.sharding import specs as specs_by_rules
from jdml.sharding.auto.experts import EXPERT, check_expert_axis
from jdml.sharding.auto.weight_sharding import has_weight_axis
from jdml.sharding.paths import broadcast_specs
from jdml.sharding.platforms import first_device


def choose_sharding(
    task: LossTaskT, step_arrays: PyTree, mesh: Decision[Mesh] | None = None
) -> tuple[LossTaskT, StepPlan, TaskCosts, list[str]]:
    """Chooses the kernels, the mesh and the specs for a loss.

    Returns:
      The task with its kernels, a plan without a pipeline or memory savings, the cost models of the
      loss, and messages on its precision and kernels.
    """
    options = task.options
    if mesh is None and not options.plans_mesh:
        mesh = resolve_user_mesh(options)
    given = None if mesh is None else mesh.value
    devices = list((options.devices or jax.devices()) if given is None else given.devices.flat)
    device = devices[0] if given is None else first_device(given)

    # 1. Select the kernels for these devices first, because the cost of every mesh depends on them.
    precision_notes = describe_precision(task)
    has_ragged_dots = any(find_ragged_dots(task.jaxpr))
    task, ragged_notes = apply_grouped_matmuls(task, device, len(devices))
    task, fusion = attention.with_shardable_cudnn(
        task, attention.choose_fusion(task, device), given
    )
    costs = TaskCosts(
        task.replace(loss=apply_attention_fusion(task, fusion.value, device)),
        devices,
        options.remat,
    )

    # 2. Choose the mesh.
    mesh = mesh or _choose_mesh(task, costs, step_arrays, attention.memory_advice(fusion.value))
    notes = [*precision_notes, *_describe_dtype_costs(costs, mesh.value), *ragged_notes]
    if has_ragged_dots:
        notes += recommend_expert_axis(costs, mesh_to_layout(mesh.value))

    # 3. Choose the sharding of the weights and of the sequence dimension.
    specs = _choose_specs(task, mesh.value)
    sequence = choose_sequence(task, mesh.value, specs.value)
    if sequence.value:
        fusion = attention.fuse_for_sequence_sharding(task, fusion, mesh.value)
        fused = apply_attention_fusion(task, fusion.value, device)
        costs = TaskCosts(task.replace(loss=fused), devices, options.remat)
    plan = StepPlan(
        mesh=mesh,
        specs=specs,
        sequence=sequence,
        attention=fusion,
        stages=Decision(None, mesh.chosen_by),
        fsdp_exchange=Decision(None, get_decision_source(options.fsdp_codec)),
        accumulate=Decision(task.accumulate, get_decision_source(options.accumulate != "auto")),
        remat=Decision(NO_REMAT, get_decision_source(options.remat != "auto")),
        pieces=Decision(1, "jdml"),
    )
    return task, plan, costs, notes


def resolve_user_mesh(options: PlanOptions) -> Decision[Mesh]:
    """Returns the mesh for a ``mesh=`` argument that leaves no size open."""
    mesh = resolve_mesh(options.mesh, options.devices, options.caller)
    idle = len(options.devices or jax.devices()) - mesh.size
    may_be_unintended = idle > 0 and not isinstance(options.mesh, Mesh)
    reason = f"this leaves {counted(idle, 'device')} idle" if may_be_unintended else ""
    return Decision(mesh, "user", reason)


def _choose_mesh(
    task: LossTask, costs: TaskCosts, step_arrays: PyTree, advice: str
) -> Decision[Mesh]:
    options = task.options
    if task.has_custom_pipeline:
        raise ValueError("Trainer: the loss runs a pipeline; pass that pipeline's mesh=.")
    budget = compute_available_budget(options, costs.devices, step_arrays)
    if (searched := costs.task.for_mesh_search(len(costs.devices))) is not costs.task:
        costs = TaskCosts(searched, costs.devices, options.remat)
    mesh, reason = plan_mesh(costs, budget, advice, find_unestimated_operation(task))
    planned = Decision(mesh, "jdml", reason)
    return planned if options.mesh else fsdp_exchange.mesh_for_codec(task, planned)


def _describe_dtype_costs(costs: TaskCosts, mesh: Mesh) -> Sequence[str]:
    task = costs.task
    # The cost model does not know the speed of CPUs.
    if not task.checks_memory or costs.devices[0].platform == "cpu":
        return []
    return describe_dtype_costs(
        costs.model.case(mesh_to_layout(mesh), task.options.budget(costs.devices).usable)
    )


def _choose_specs(task: LossTask, mesh: Mesh) -> Decision[PyTree]:
    """Returns a spec per parameter, taken from ``specs=`` or ``rules=``, or else inferred."""
    options = task.options
    specs: Any
    if options.specs is not None:
        specs, reason = options.specs, "as given"
    elif options.rules is not None:
        specs, reason = specs_by_rules(task.params, mesh, options.rules), "by the given rules"
    else:
        specs, reason = _infer_param_specs(task, mesh), "inferred from the loss"
    flat = [x or PartitionSpec() for x in broadcast_specs(specs, task.params)]
    is_given = options.specs is not None or options.rules is not None
    return Decision(
        jax.tree.unflatten(jax.tree.structure(task.params), flat),
        get_decision_source(is_given),
        reason,
    )


def _infer_param_specs(task: LossTask, mesh: Mesh) -> PyTree:
    if task.options.fsdp_codec is not None and mesh.shape.get("fsdp", 1) > 1:
        return fsdp_exchange.specs_for_codec(task, mesh)
    if task.has_custom_pipeline:
        raise ValueError(
            "Trainer: the specs for a pipeline of your own are not inferred. Pass rules= or "
            "specs=, such as pipe.specs(...)."
        )
    if not has_weight_axis(mesh.shape):
        return PartitionSpec()
    # The estimate of the memory uses the same trace.
    analysis = get_loss_analysis(task.loss, task.params, task.batch, **task.loss_keywords)
    check_expert_axis(task.options.caller, analysis.graph, mesh.shape.get(EXPERT, 1))
    return analysis.specs(mesh.shape)
