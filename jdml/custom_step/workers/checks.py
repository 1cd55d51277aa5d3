"""Refuses a ``jdml.jit(workers=)`` step that can deadlock, or whose workers differ by mistake.

If the workers are in lockstep, as with ``mean_gradients``, their weights must stay equal, and their
mean loss must be that of the whole batch. In ADMM or local SGD, each worker instead applies its own
gradient.

The checks read the step's jaxpr before it runs. The labels of its values show which of them may
differ between workers.
"""

from typing import NoReturn

from jdml.aggregate.description import METHOD_SCOPE
from jdml.custom_step.equation_paths import walk_paths
from jdml.custom_step.options import CALLER
from jdml.custom_step.workers.finite_guards import is_from_optax
from jdml.custom_step.workers.loss_collectives import FlatWorkerStep, LossSharing
from jdml.custom_step.workers.objective import check_no_split_graph, find_losses_to_share
from jdml.custom_step.workers.state_variation import (
    StateVariation,
    WorkerAnalysis,
    find_state_variation,
)
from jdml.custom_step.workers.variation import (
    DivergentBranch,
    Source,
    get_main_source,
    is_worker_collective,
)
from jdml.sharding.mesh import WORKERS
from jdml.tracing.dataflow import Labels
from jdml.tracing.walk import describe_location, get_name_stack


def check_workers(step: WorkerAnalysis) -> LossSharing | None:
    """Checks a new step together with the other steps that use its state.

    Returns:
      The losses that its workers must share, if any. The step must then be planned again.

    Raises:
      ValueError: only some of the workers might run a collective; or they do not train one model
        on the loss of the whole batch, and neither a method nor an option asks for that.
    """
    if step.signature.mesh.value.shape[WORKERS] == 1:
        return None
    steps = step.list_steps_of_state()
    variation = find_state_variation(steps)
    if variation.divergent_branches:
        _refuse_branch(variation.divergent_branches[0])
    options = step.analysis.step.options
    # Every array of the state has the same list of methods.
    methods = next((array.methods for array in step.state.values()), [])
    # A method that exchanges weights asks for a model and a loss per worker.
    has_local_models = any(method.exchanges == "weights" for method in methods)
    if not (has_local_models or options.separate_models):
        _check_drift(steps, variation)
        if not methods and _trains_separate_models(steps, variation):
            raise ValueError(
                f"{CALLER}: the workers exchange neither gradients nor weights, so each would "
                "train a separate model. Leave out workers=, or put a method such as "
                f"jdml.aggregate.mean_gradients({options.workers!r}) first in the Optax chain. For "
                "an ensemble, or if another step combines the models, pass separate_models=True."
            )
    flat_step = step.analysis.step
    is_sharing = isinstance(flat_step, FlatWorkerStep) and flat_step.sharing
    if is_sharing or options.has_separate_losses:  # The latter is loss_per_part=True.
        return None
    weight_labels = _get_trained_weight_labels(step, variation)
    # Without labels, the weights are scalars, or another step updates them.
    has_one_model = _is_lockstep(weight_labels) if weight_labels else not options.separate_models
    if has_local_models or not (step.analysis.is_training and has_one_model):
        # A loss per worker is intended, but a GNN's graph still cannot be cut into parts.
        check_no_split_graph(step.signature)
        return None
    if not (losses := find_losses_to_share(step.signature)):
        return None
    shapes = [leaf.shape for leaf in step.analysis.trace.jaxpr.in_avals]
    num_workers = step.signature.mesh.value.shape[WORKERS]
    return LossSharing(losses, shapes, step.analysis.batch_dims, num_workers)


def _trains_separate_models(steps: list[WorkerAnalysis], variation: StateVariation) -> bool:
    """Checks whether the first step trains weights that no step exchanges."""
    if not steps[0].analysis.is_training or variation.exchanges_weights:
        return False
    if _takes_local_steps(_get_trained_weight_labels(steps[0], variation)):
        return True
    # The exchange of a scalar weight looks like that of a statistic, so any collective counts.
    paths = (path for step in steps for path in walk_paths(step.analysis.trace.jaxpr))
    if any(is_worker_collective(path[-1]) for path in paths):
        return False
    trained = steps[0].state.keys() & _get_trained_indices(steps[0])
    return any(variation.labels[steps[0].state[index]] for index in trained)


def _get_trained_indices(step: WorkerAnalysis) -> set[int]:
    """Returns the arguments that ``jdml.grad`` trains, or all weights if the step has none."""
    return step.analysis.params or step.analysis.weights


def _get_trained_weight_labels(
    step: WorkerAnalysis, variation: StateVariation
) -> dict[str, Labels]:
    """Returns path → labels. It omits scalars, whose gradients look like statistics."""
    analysis = step.analysis
    if not analysis.is_training:
        return {}
    labels = {}
    for index in sorted(_get_trained_indices(step)):
        if index in step.state and analysis.leaves[index].size > 1:
            labels[analysis.step.infos[index].path] = variation.labels[step.state[index]]
    return labels


def _takes_local_steps(weight_labels: dict[str, Labels]) -> bool:
    """Checks whether a worker's own gradient reaches any weight without being averaged."""
    return any(Source.GRADIENT in labels for labels in weight_labels.values())


def _is_lockstep(weight_labels: dict[str, Labels]) -> bool:
    return bool(weight_labels) and not _takes_local_steps(weight_labels)


def _check_drift(steps: list[WorkerAnalysis], variation: StateVariation) -> None:
    """Raises ``ValueError`` if workers in lockstep update a weight with a value that differs.

    It checks all steps, because a new evaluation step may set an earlier step's learning rate.
    """
    for step in steps:
        weight_labels = _get_trained_weight_labels(step, variation)
        differing_paths = [path for path, labels in weight_labels.items() if labels]
        is_intended = step.analysis.step.options.separate_models
        if differing_paths and _is_lockstep(weight_labels) and not is_intended:
            path = differing_paths[0]
            source = get_main_source(weight_labels[path])
            raise ValueError(
                f"{CALLER}: the workers exchange their gradients, but {path} also depends on each "
                f"worker's own {source.value}, so their weights can drift apart. "
                f"{_advise_on_agreement(source)} If they should differ, pass separate_models=True."
            )


def _refuse_branch(branch: DivergentBranch) -> NoReturn:
    source = get_main_source(branch.predicate)
    subject = "the condition"
    advice = _advise_on_agreement(source)
    if any(METHOD_SCOPE in get_name_stack(equation) for equation in branch.path):
        subject = "the state that tells the method when to communicate"
    elif is_from_optax(branch.path[-1]):
        subject = "the condition of an Optax wrapper"
        advice = "Wrap only the optimizer, and put that after mean_gradients or inside the method."
    raise ValueError(
        f"{CALLER}: at {describe_location(*branch.path)}, {subject} depends on each worker's own "
        f"{source.value}, so some workers could skip a collective over {WORKERS!r} while the "
        f"others wait forever. {advice}"
    )


def _advise_on_agreement(source: Source) -> str:
    if source is Source.LOSS:
        return f'Add loss = jax.lax.pmean(loss, "{WORKERS}") before the step uses the loss.'
    return (
        f'Make the workers agree first, with ok = jax.lax.pmin(ok, "{WORKERS}") for a condition, '
        f'or value = jax.lax.pmean(value, "{WORKERS}") for a number.'
    )
