"""Plans and compiles one program, and describes the step that would run."""

import dataclasses
import gc
import time
from pathlib import Path
from typing import Any

import jax
import optax
from flax import nnx
from rich.console import Console

import jdml
from benchmarks.planning.decisions.compilations import counting_compilations
from benchmarks.planning.decisions.programs import Problem, Program
from jdml._typing import PyTree
from jdml.aggregate import average_params, mean_gradients
from jdml.communicate.codecs import int8
from jdml.compiler.gradient_passes.auto_sharding.traffic import total_bytes
from jdml.compiler.step_plan import MemoryPolicy, StepPlan
from jdml.plan import estimate_step_time
from jdml.sharding import collectives, compiling_without_gpus, gpu_devices
from jdml.sharding.programs.flops import program_flops
from jdml.sharding.programs.gpus import FAST_COMPILE_OPTIONS
from jdml.sharding.programs.memory import peak_bytes

H100_POOL_BYTES = 0.75 * 80 * 2**30
"""JAX's default memory pool, within which a step without ``memory=`` must stay."""


@dataclasses.dataclass
class Result:
    """What the planner made of a program. Sizes and FLOPs are per device and step.

    Attributes:
      error: The start of the error, if there is no step.
      remat: The fraction of recomputed layers, their policy, and that of the other layers.
      attention: The implementations that run, such as ``cuDNN`` or ``tiled``.
      milliseconds: The estimated step time; None on CPUs, which have no estimate.
      compilations: The distinct compilations of the step, including the one that would run.
      planning_seconds: The processor time until the step is compiled.
    """

    error: str = ""
    fits: bool = False
    mesh: dict[str, int] = dataclasses.field(default_factory=dict)
    micro_batches: int = 1
    remat: str = ""
    chunks: int = 1
    attention: str = ""
    peak_bytes: int = 0
    sent_bytes: int = 0
    flops: int = 0
    milliseconds: float | None = None
    compilations: int = 0
    planning_seconds: float = 0.0

    @property
    def has_savings(self) -> bool:
        """Whether the step trades time for memory."""
        return self.micro_batches > 1 or bool(self.remat) or self.chunks > 1


def measure(program: Program, console: Console, executables: Path | None = None) -> Result:
    """Plans a program, which prints to ``console``; ``executables`` keeps its compilations."""
    jax.clear_caches()
    gc.collect()  # Live arrays count toward the memory limit.
    start = time.process_time()
    with compiling_without_gpus(), counting_compilations(executables) as keys:
        try:
            entry_point, lowered = _lower(program, console)
            compiled = lowered.compile()
        except ValueError as error:
            console.print(str(error), markup=False)
            result = Result(error=str(error)[:100])
            compiled = None
    seconds = round(time.process_time() - start, 1)
    if compiled is not None:
        result = _describe(program, entry_point, compiled)
    return dataclasses.replace(result, compilations=len(keys), planning_seconds=seconds)


def _lower(program: Program, console: Console) -> tuple[Any, jax.stages.Lowered]:
    problem = program.make_problem()
    options = program.options | {"console": console}
    if program.num_gpus:
        options["devices"] = gpu_devices("h100", program.num_gpus)
        # The planner measures with these options for absent GPUs. Without them, the final step
        # would be another compilation, unlike on attached GPUs.
        options["compiler_options"] = FAST_COMPILE_OPTIONS
    if program.exchange == "local_sgd":
        problem = problem._replace(tx=optax.chain(problem.tx, average_params("data", every=8)))
    if program.entry_point != "trainer":
        return _lower_with_jit(program, problem, options)
    tx = problem.tx
    if program.exchange == "int8":
        tx = optax.chain(mean_gradients("data", int8()), tx)
    trainer = jdml.Trainer(problem.create, problem.loss_fn, tx, problem.batch, **options)
    return trainer, trainer.lower()


def _lower_with_jit(
    program: Program, problem: Problem, options: dict[str, Any]
) -> tuple[Any, jax.stages.Lowered]:
    def create() -> tuple[Any, Any]:
        model = problem.create()
        if isinstance(model, nnx.Module):
            return model, nnx.Optimizer(model, problem.tx, wrt=nnx.Param)
        return model, problem.tx.init(model)

    def train_step(model: Any, optimizer: Any, batch: PyTree) -> Any:
        loss, grads = jdml.value_and_grad(problem.loss_fn)(model, batch)
        if isinstance(model, nnx.Module):
            optimizer.update(model, grads)
            return loss
        updates, optimizer = problem.tx.update(grads, optimizer, model)
        return optax.apply_updates(model, updates), optimizer, loss

    if program.entry_point == "forward":
        step = jdml.jit(problem.loss_fn, **options)
        return step, step.lower(jax.eval_shape(problem.create), problem.batch)
    codec = int8() if program.exchange == "int8" else None
    workers = "data" if program.exchange == "local_sgd" else None
    step = jdml.jit(train_step, donate_argnums=(0, 1), codec=codec, workers=workers, **options)
    # Only workers need abstract_state, after which the planner can no longer replace the mesh.
    state = step.abstract_state(create, problem.batch) if workers else nnx.eval_shape(create)
    return step, step.lower(*state, problem.batch)


def _read_plan(entry_point: Any) -> tuple[MemoryPolicy, list[StepPlan]]:
    """Returns the step's policy and the plan of each loss, which no public call gives as data."""
    if isinstance(entry_point, jdml.Trainer):
        plan = entry_point._state.planned_step.loss.plan
        return plan.policy, [plan]
    compiled = entry_point._plans.plan_newest_memory()
    return compiled.step.policy, [gradient.plan for gradient in compiled.step.function.gradients]


def _describe(program: Program, entry_point: Any, compiled: jax.stages.Compiled) -> Result:
    policy, plans = _read_plan(entry_point)
    mesh = entry_point.mesh
    result = Result(
        fits=peak_bytes(compiled) <= program.options.get("memory", H100_POOL_BYTES),
        mesh={axis: size for axis, size in mesh.shape.items() if size > 1},
        micro_batches=policy.accumulate,
        remat=_name_remat(policy),
        chunks=policy.num_chunks,
        attention=_name_attention(plans),
        peak_bytes=peak_bytes(compiled),
        sent_bytes=int(total_bytes(collectives(compiled, mesh))),
        flops=program_flops(compiled),
    )
    if program.num_gpus:
        result.milliseconds = round(1e3 * estimate_step_time(compiled).seconds, 3)
    return result


def _name_remat(policy: MemoryPolicy) -> str:
    remat = policy.remat
    parts = []
    if remat.fraction > 0:
        parts.append(f"{remat.fraction:.0%} {remat.policy}")
    if remat.fraction < 1 and remat.others != "none":
        parts.append(f"{1 - remat.fraction:.0%} {remat.others}")
    return " + ".join(parts)


def _name_attention(plans: list[StepPlan]) -> str:
    names = set()
    for plan in plans:
        attention = plan.attention
        for site in (*attention.report.replaced, *attention.report.kept):
            is_stored = attention.stores_scores and site.has_slow_tiles
            names.add("unfused" if is_stored else site.implementation)
    return " + ".join(sorted(names))
