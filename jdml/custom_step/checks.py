"""Reports misuse of ``jdml.jit``: options without effect, wasteful meshes and wrong arguments.

A step is planned again for new shapes, so some checks apply only to its first plan.
"""

import dataclasses
import inspect
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

import jax
from jax.sharding import Mesh

from jdml._checks import abridged, check_keywords, get_signature
from jdml.communicate.uncompressed import check_matches
from jdml.compiler.loss_passes.precision import apply_precision, plan_precision
from jdml.compiler.planning.float8 import describe_float8
from jdml.compiler.step_plan import Decision
from jdml.custom_step.analysis.roles import StepAnalysis
from jdml.custom_step.analysis.sites import LossSite
from jdml.custom_step.arguments import FlatUserStep
from jdml.custom_step.function import CustomFunction
from jdml.custom_step.gradient_call import find_gradient_calls
from jdml.custom_step.layout import find_retyped_weight, get_first_device
from jdml.custom_step.options import CALLER, JitOptions
from jdml.custom_step.signature import ProgramSignature
from jdml.custom_step.specs import get_mesh_sharding
from jdml.custom_step.tasks import SiteTask, find_accumulation_obstacle, make_site_task
from jdml.runtime.warn import warn_once_per_job
from jdml.runtime.warning_categories import JdmlWarning, NoEffectWarning, PerformanceWarning
from jdml.sharding.batches.samples import describe_idle_devices
from jdml.sharding.mesh import WORKERS, get_batch_axes
from jdml.step.build import unused_axes
from jdml.step.build.program import StepProgram
from jdml.step.capture.parameters import find_unknown_selectors, read_parameters
from jdml.step.capture.user_mesh import check_same_devices, describe_new_types
from jdml.step.layout.losses import count_batch_shards
from jdml.step.layout.zero import warn_of_unused_zero
from jdml.tracing.walk import walk_equations
from jdml.train.saving.worker_states import has_worker_dim


def check_loss_options(analysis: StepAnalysis, is_first_plan: bool) -> None:
    """Warns of options that miss a loss, and raises ``ValueError`` if the step has none for them.

    A call without any gradient only warns, because a static flag may select an evaluation.
    """
    options = analysis.step.options
    if is_first_plan:
        _warn_of_unused_sample_dims(analysis.step)
    if not analysis.is_training:
        if is_first_plan:
            _warn_of_options_in_evaluation(analysis)
        return
    if analysis.sites and options.uncompressed is not None:
        paths = [path for site in analysis.sites for path in site.loss.paths]
        check_matches(CALLER, options.uncompressed, paths)
    if options.state_options and not analysis.params:
        name = options.state_options[0]
        raise ValueError(
            f"{CALLER}: {name}= needs arguments that jdml.value_and_grad or jdml.grad "
            "differentiates, outside of vmap, shard_map and other gradients, but the step has "
            f"none. Use one of these two functions, or leave out {name}=."
        )
    for name in options.loss_options:
        if lines := analysis.unplanned_lines:
            warn_once_per_job(
                f"{CALLER}: {name}= does not apply to the loss at {abridged(lines, 2)}, which has "
                "no batch, or is differentiated with respect to its examples.",
                NoEffectWarning,
            )
        elif not analysis.sites and (obstacle := analysis.recording_obstacle):
            raise ValueError(
                f"{CALLER}: {name}= cannot apply to the gradient at "
                f"{abridged(analysis.plain_gradient_lines, 2)}, because {obstacle}. Change that, "
                f"or leave out {name}=."
            )
        elif not analysis.sites:
            raise ValueError(
                f"{CALLER}: {name}= applies to a loss on a batch that jdml.value_and_grad or "
                "jdml.grad differentiates, outside of vmap, shard_map and other gradients, but the "
                f"step has none. Use one of these two functions, or leave out {name}=."
            )
        if lines := analysis.plain_gradient_lines:
            reason = (
                f", because {analysis.recording_obstacle}" if analysis.recording_obstacle else ""
            )
            warn_once_per_job(
                f"{CALLER}: {name}= does not apply to the gradient at {abridged(lines, 2)}, which "
                f"JAX computes directly{reason}.",
                NoEffectWarning,
            )


def _warn_of_unused_sample_dims(step: FlatUserStep) -> None:
    with_batch = set()
    for index, dim in step.given_dims.items():
        if dim is not None:
            with_batch.add(step.infos[index].path.partition("/")[0])
    for name, dims in step.options.argument_dims.items():
        if jax.tree.leaves(dims) and name not in with_batch:
            warn_once_per_job(
                f"{CALLER}: sample_dims is unused for {name!r}, which is static, empty "
                "or a scalar.",
                NoEffectWarning,
            )


def _warn_of_options_in_evaluation(analysis: StepAnalysis) -> None:
    for name in analysis.step.options.loss_options + analysis.step.options.state_options:
        if name == "accumulate" and analysis.batch_size > 1:
            continue
        if name != "precision":
            warn_once_per_job(
                f"{CALLER}: {name}= is unused in a call without a gradient.", NoEffectWarning
            )
            continue
        jaxpr, is_weight = analysis.trace.jaxpr, analysis.weight_flags
        if analysis.step.options.precision == "float8":
            rewritten = apply_precision(jaxpr, is_weight, "float8")
            describe_float8(analysis.step.options, rewritten, is_weight)  # only for its warning
        elif not plan_precision(jaxpr, is_weight).to_cast:
            warn_once_per_job(
                f"{CALLER}: precision= is unused, because it finds no float32 matmul with a weight "
                "to cast. If the step closes over its weights, pass them as an argument.",
                NoEffectWarning,
            )


def check_accumulation(
    analysis: StepAnalysis, options: JitOptions, mesh: Decision[Mesh] | None, is_first_plan: bool
) -> JitOptions:
    """Validates a given ``accumulate``, and returns the options with which to plan.

    Micro-batches do not change the result, so a later batch that they do not divide, such as the
    last of an epoch, gets its number from the planner. With ``loss_per_part``, they do change it,
    so the given number stays.
    """
    count = options.num_parts
    if count == 1 or not analysis.sites:
        return options
    task, *others = (make_site_task(analysis, site, options) for site in analysis.sites)
    num_shards = count_batch_shards(mesh.value) if mesh else 1
    if options.loss_per_part:
        for site in analysis.sites:
            _check_equal_parts(site, count, num_shards if is_first_plan else 1)
        return options
    if task.batch_size % (count * num_shards) and not is_first_plan:
        return dataclasses.replace(options, accumulate="auto")
    _check_equal_parts(task.site, count, num_shards)
    device = get_first_device(options, mesh)
    if reason := find_accumulation_obstacle(task, count, device):
        raise ValueError(
            f"{CALLER}: accumulate={count} would change the result of the loss at "
            f"{task.site.line}, as far as jdml can tell, because {reason}. Batch normalization and "
            "ODE solvers are common causes. Leave accumulate= out, or give each micro-batch a "
            "separate loss with loss_per_part=True."
        )
    if is_first_plan:
        for other in others:
            _warn_unless_accumulated(other, count, num_shards, device)
    return options


def _check_equal_parts(site: LossSite, count: int, num_shards: int) -> None:
    if site.batch_size % (count * num_shards):
        devices = f" on each of {num_shards} devices" if num_shards > 1 else ""
        raise ValueError(
            f"{CALLER}: the loss at {site.line} has {site.format_batch_sizes()} examples, which do "
            f"not form {count} equal micro-batches{devices}. "
            "Change accumulate=, micro_batches= or the batch size."
        )


def _warn_unless_accumulated(task: SiteTask, count: int, num_shards: int, device: Any) -> None:
    if task.batch_size % (count * num_shards):
        sizes = task.site.format_batch_sizes()
        reason = f"its {sizes} examples do not form {count * num_shards} equal parts"
    else:
        reason = find_accumulation_obstacle(task, count, device)
    if reason:
        warn_once_per_job(
            f"{CALLER}: accumulate={count} does not apply to the loss at {task.site.line}, because "
            f"{reason}.",
            NoEffectWarning,
        )


def describe_repeated_work(signature: ProgramSignature) -> str:
    """Returns a message if the devices cannot share the batch, and otherwise ``""``."""
    analysis = signature.layout.analysis
    mesh = signature.mesh.value
    num_shards = count_batch_shards(mesh)
    examples = f"Here {analysis.describe_examples()}"
    unshared = [site for site in analysis.sites if site.batch_size % num_shards]
    if unshared and analysis.step.options.codec is not None:
        lines = abridged([site.line for site in unshared], 2)
        return (
            f"codec= is unused for the loss at {lines}, because {num_shards} devices cannot share "
            f"a batch of {unshared[0].format_batch_sizes()} equally. The result is right; a "
            f"multiple of {num_shards} examples avoids that. {examples}"
        )
    sizes = [signature.types[index].shape[dim] for index, dim in signature.batch_dims.items()]
    idle = describe_idle_devices(sizes, num_shards)
    return idle and f"{idle}. {examples}"


def warn_about_layout(signature: ProgramSignature) -> None:
    """Warns if an option is unused, or if devices repeat work."""
    _warn_of_unused_state_options(signature)
    analysis = signature.layout.analysis
    mesh = signature.mesh.value
    if analysis.step.options.codec is not None and mesh.shape.get(WORKERS, 1) == 1:
        warn_once_per_job(
            f"{CALLER}: codec= is unused, because it compresses the all-reduce over {WORKERS!r}, "
            f"and the mesh is {dict(mesh.shape)}. Give that axis several devices, name one in "
            "axis_roles=, or leave out codec=.",
            NoEffectWarning,
        )
    if repeated := describe_repeated_work(signature):
        warn_once_per_job(f"{CALLER}: {repeated}.", PerformanceWarning)
    user = signature.user_mesh
    batch_axes = jax.tree.leaves([tuple(signature.shardings[i].spec) for i in signature.batch_dims])
    for axis in user.axes_without_role:
        if user.planner_names[axis] in batch_axes:
            warn_once_per_job(
                f"{CALLER}: the batch is sharded over {axis!r}, which has no role, so its devices "
                f"may repeat each other's work. Give it one, as in "
                f"axis_roles={{{axis!r}: 'data'}}.",
                PerformanceWarning,
            )


def _warn_of_unused_state_options(signature: ProgramSignature) -> None:
    analysis = signature.layout.analysis
    options = analysis.step.options
    warn_of_unused_zero(options, signature.mesh.value, bool(options.workers))
    for name in options.state_options:
        if not analysis.optimizer_leaves and (name != "zero" or options.zero == 1):
            warn_once_per_job(
                f"{CALLER}: {name}= is unused, because the step updates its parameters without any "
                "state, such as moments.",
                NoEffectWarning,
            )


def find_worker_results(step: FlatUserStep, leaves: Sequence[Any]) -> set[int]:
    """Returns the leaves that have one entry per position on ``data``, as results of workers do."""
    found = set()
    for index, leaf in enumerate(leaves):
        sharding = get_mesh_sharding(leaf)
        if sharding is None or not sharding.spec or sharding.spec[0] not in step.options.data_axes:
            continue
        if leaf.shape[0] == sharding.mesh.shape[sharding.spec[0]] > 1:
            found.add(index)
    return found


def check_not_worker_state(step: FlatUserStep, leaves: Sequence[Any]) -> None:
    """Raises ``ValueError`` if a step without workers gets a worker dim in its first argument."""
    first = {index for index, info in enumerate(step.infos) if info.argument == 0}
    first -= step.given_dims.keys()
    has_other_leaves = len(first) < len(leaves)
    if step.options.separate_models or not has_other_leaves:
        return
    if not first <= find_worker_results(step, leaves):
        return
    arrays = [leaves[index] for index in first]
    # One scalar per worker may be a step's result, such as its loss.
    if any(array.ndim > 1 for array in arrays) and all(map(has_worker_dim, arrays)):
        raise ValueError(
            f"{CALLER}: {step.infos[min(first)].path} has a worker dim, but this step has no "
            "workers=. To evaluate, pass the result of the training step's consensus(state). To "
            "use each worker's own model, pass separate_models=True."
        )


def check_no_worker_dim(step: FlatUserStep, suspects: Collection[int]) -> None:
    """Raises ``ValueError`` for leaves with a worker dim that the step would not remove."""
    if suspects:
        raise ValueError(
            f"{CALLER}: {step.infos[min(suspects)].path} has a worker dim, but is not part of the "
            "state. Return everything that the workers update from the function that you pass to "
            "init, with one worker's shape."
        )


def check_written_back(signature: ProgramSignature) -> None:
    """Raises ``ValueError`` if workers would write different values to one variable of a State."""
    assert signature.workers is not None
    step = signature.layout.analysis.step
    for leaf, result in step.pure.written_back.items():
        if leaf not in signature.workers.stacked and result not in signature.workers.shared_results:
            raise ValueError(
                f"{CALLER}: each worker changes {step.infos[leaf].path!r}, so each needs a copy. "
                "Return that argument from the function that you pass to init."
            )


def warn_of_unused_donation(signature: ProgramSignature) -> None:
    """With ``donate="warn"``, names the donated arrays whose memory the step does not reuse."""
    analysis = signature.layout.analysis
    if not analysis.step.options.donate.startswith("warn"):
        return
    infos = analysis.step.infos
    unused = sorted(set(signature.retained) - set(analysis.reused.values()))
    if paths := [infos[index].path for index in unused if infos[index].is_donated]:
        warn_once_per_job(
            f"{CALLER}: the memory of {abridged(paths, 3)} is donated but not reused, because the "
            "step returns no new value for it. To accept that, write 'all' for 'warn' in donate=.",
            PerformanceWarning,
        )


def warn_of_unused_axes(program: StepProgram[CustomFunction]) -> None:
    """Warns about an axis of the user's mesh over which nothing is sharded."""
    signature = program.function.signature
    user = signature.user_mesh
    analysis = signature.layout.analysis
    lacks_roles = user.axes_without_role and analysis.is_training
    if analysis.step.options.mesh is None and not lacks_roles:
        return
    unused_axes.warn_of_unused_axes(
        CALLER,
        user,
        get_batch_axes(program.mesh),
        (signature.abstract_leaves, signature.layout.result_specs),
        lambda: walk_equations(program.traced.jaxpr),
    )


def check_model_meshes(signature: ProgramSignature) -> None:
    """Raises ``ValueError`` if the step refers to a mesh of other devices."""
    jaxpr = signature.layout.analysis.trace.jaxpr
    losses = [call.params["loss"].jaxpr for call in find_gradient_calls(jaxpr)]
    for program in (jaxpr, *losses):
        check_same_devices(CALLER, program, signature.mesh.value, signature.layout.mesh.value)


def warn_of_new_types(signature: ProgramSignature) -> None:
    """Warns if a step returns weights with Explicit shardings that the user has not chosen."""
    if path := find_retyped_weight(signature.layout, signature.user_mesh):
        warn_once_per_job(describe_new_types(CALLER, path), JdmlWarning)


def check_create(create: Any) -> None:
    """Raises ``ValueError`` unless ``create`` is a function without required arguments."""
    # A module is callable too, but unlike a function it is not a pytree leaf.
    problem = f"is a {type(create).__name__}"
    if callable(create) and jax.tree_util.all_leaves([create]):
        try:
            get_signature(create).bind()
            return
        except TypeError as error:
            problem = f"is {error}"
    raise ValueError(
        f"{CALLER}: create {problem}; expected a function without arguments that returns the "
        "state, such as lambda: create(key), or lambda: (model, optimizer)."
    )


def check_keywords_of_jit(given: Mapping[str, Any], known: Collection[str]) -> None:
    """Raises ``TypeError`` for an unknown option, with advice for those of ``jax.jit``."""
    # These values ask for what jdml does anyway. It inlines a step that another function traces.
    accepted: dict[str, list[Any]] = {
        "keep_unused": [False],
        "device": [None],
        "backend": [None],
        "inline": [False, True],
    }
    unknown = [name for name, value in given.items() if value not in accepted.get(name, ())]
    advice = {
        "keep_unused": "leave it out, because it does not change the step's results",
        "inline": "leave it out, because a step inside another transformation is always inlined",
        "device": "pass devices=[device]",
        "backend": "pass devices=jax.devices(backend)",
        "axis_name": "leave it and the step's pmean out, because the step gets the whole batch",
    }
    for name in advice.keys() & unknown:
        raise TypeError(f"{CALLER} has no option {name}=; {advice[name]}.")
    check_keywords(CALLER, unknown, known)


def warn_of_unused_selectors(function: Callable[..., Any], options: JitOptions) -> None:
    """Warns of a static argument that does not exist, or that is also donated."""
    for selector in find_unknown_selectors(function, options.static):
        warn_once_per_job(
            f"{CALLER}: the argument {selector!r} is declared static, but the step takes "
            f"({', '.join(read_parameters(function))}). Correct static_argnums or static_argnames.",
            NoEffectWarning,
        )
    for selector in options.static & options.donated:
        warn_once_per_job(
            f"{CALLER}: the argument {selector!r} is static, so it cannot be donated. Remove it "
            "from one of the two options.",
            NoEffectWarning,
        )


def check_init_arguments(
    function: Callable[..., Any], state: Sequence[Any], rest: Sequence[Any], kwargs: dict[str, Any]
) -> None:
    """Raises ``ValueError`` unless the created state and the examples form a call of the step."""
    signature = get_signature(function)
    try:
        signature.bind(*state, *rest, **kwargs)
    except TypeError as error:
        raise ValueError(
            f"{CALLER}: the step takes ({', '.join(signature.parameters)}), but create() returned "
            f"{len(state)} of them, and {len(rest) + len(kwargs)} more were passed: {error}. "
            "Return a tuple of the leading arguments, and pass an example of each other one."
        ) from None


def check_has_instance(
    function: Callable[..., Any], method: str, args: Sequence[Any], kwargs: Mapping[str, Any]
) -> None:
    """Explains ``agent.update.verify(batch)``, in which Python does not pass on ``agent``."""
    if not inspect.isfunction(function):
        return
    signature = get_signature(function, follow_wrapped=False)
    if next(iter(signature.parameters), None) != "self":
        return
    try:
        signature.bind(*args, **kwargs)
    except TypeError as error:
        raise TypeError(
            f"{CALLER}: {error}. As under jax.jit, only a call of the step binds self; write "
            f"obj.{function.__name__}.{method}(obj, ...)."
        ) from None
