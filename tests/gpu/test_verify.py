"""``verify`` of the README's Llama 3 8B fits its eight H100s, for short sequences."""

import functools

import jax
import optax
import pytest
from flax import nnx
from rich.console import Console

import jdml
from benchmarks.memory.models import Llama, padded_cross_entropy
from jdml.compiler.costs.chips.device_memory import get_memory_budget
from jdml.compiler.costs.compiled.program import compile_for_mesh, count_device_bytes
from jdml.custom_step.verify.memory import fit_reference
from jdml.custom_step.verify.tapped_program import TappedProgram
from jdml.sharding import gpu_devices
from jdml.sharding.programs.memory import peak_bytes
from jdml.step.verify.memory import ComparisonMemory, count_copied_bytes
from jdml.step.verify.outcome import StepOutcome, compute_distances, relative_errors
from jdml.train.step.assembly import lower_for_shapes
from jdml.train.step.compiled import make_gradient_reporting_step
from jdml.trainer.compilation.step import build_step
from jdml.trainer.debug import verify as trainer_verify
from jdml.trainer.debug.reference import ReferenceInputs
from jdml.trainer.task.loss_call import LossExtras

pytestmark = pytest.mark.slow

OPTIMIZER = optax.chain(optax.clip_by_global_norm(1.0), optax.adamw(3e-4))
QUIET = Console(quiet=True)
create_model = functools.partial(Llama, 32, "scan")


def make_batch(length):
    tokens = jax.ShapeDtypeStruct((8, length), "int32")
    return {"inputs": tokens, "targets": tokens, "mask": tokens.update(dtype=bool)}


def create():
    model = create_model()
    return model, nnx.Optimizer(model, OPTIMIZER, wrt=nnx.Param)


def train_step(model, optimizer, batch):
    loss, grads = jdml.value_and_grad(padded_cross_entropy)(model, batch)
    optimizer.update(model, grads)
    return loss


def compile_on(mesh, jitted, *arguments):
    return compile_for_mesh(lambda: jitted.lower(*arguments), mesh, is_attached=False)


def count_temporaries(compiled):
    return compiled.memory_analysis().temp_size_in_bytes


def test_a_custom_step_is_verified_on_512_tokens():
    devices = gpu_devices("h100", 8)
    step = jdml.jit(train_step, devices=devices, donate_argnums=(0, 1), console=QUIET)
    state = step.abstract_state(create, make_batch(4096))
    step.explain(*state, make_batch(512))
    program = step._plans.fit_newest().program
    reference, memory, _ = fit_reference(TappedProgram(program), ())
    assert "sharded" in reference.layout.name
    # The state and two outcomes have 11 float32 copies of the 8 billion weights.
    print(f"jdml.jit: {memory.peak / 1e9:.1f} GB per GPU")
    assert 11 * 4 * 8.03e9 / 8 < memory.peak < get_memory_budget(devices).usable

    # The count has the reference's temporaries where it measures errors, so those must be smaller.
    leaves = reference.layout.place_leaves(program.signature.abstract_leaves)
    arrays = {str(index): leaf for index, leaf in enumerate(leaves)}
    weights = {str(index): leaves[index] for index in program.signature.layout.analysis.params}
    before = StepOutcome(None, {}, {}, arrays, {})
    outcome = before._replace(loss=jax.ShapeDtypeStruct((), "float32"), gradients=weights)
    errors = compile_on(program.mesh, relative_errors, outcome, outcome, before)
    distances = compile_on(program.mesh, compute_distances, outcome, outcome)
    assert max(map(count_temporaries, (errors, distances))) < memory.temporaries


def test_a_trainer_is_verified_on_512_tokens():
    devices = gpu_devices("h100", 8)
    arguments = create_model, padded_cross_entropy, OPTIMIZER, make_batch(4096)
    state = jdml.Trainer(*arguments, devices=devices, console=QUIET)._state
    budget = get_memory_budget(devices)
    held = state.planned_step.abstract
    state_bytes = count_device_bytes(held)
    scope = next(trainer_verify._iter_scopes(state, make_batch(512), budget.limit, state_bytes))
    layout = scope.layout
    assert "sharded" in layout.name
    assert scope.not_compared == ["the updated weights, for lack of memory"]

    # The step runs without its optimizer, on a copy of the weights that it donates.
    planned = state.planner.step_for(scope.batch)
    planned = build_step(trainer_verify._without_update(planned.task), planned.plan)
    init_state, step = make_gradient_reporting_step(planned.step)
    key = jax.eval_shape(jax.random.key, 0)
    copy = init_state.abstract(planned.task.params, key, planned.task.model_state)
    lower = functools.partial(lower_for_shapes, step, copy, scope.batch)
    step_bytes = peak_bytes(compile_for_mesh(lower, planned.mesh, is_attached=False))

    params = layout.place(held.params)
    start = ReferenceInputs(
        params,
        layout.place(jax.eval_shape(state.task.model_loss.unwrap_state, held.model_state, key)),
        None,
        layout.place_batch(scope.batch),
        *layout.place((key.update(shape=(1,)), key, jax.ShapeDtypeStruct((), "float32"))),
        {},
        LossExtras(None, None),
    )
    with jax.set_mesh(layout.mesh):
        reference = compile_on(layout.mesh, jax.jit(scope.reference), start)
    weights = count_device_bytes(params)
    moved = count_copied_bytes(held.params, params)
    memory = ComparisonMemory(
        state=state_bytes,
        step=step_bytes + 2 * moved,  # the weights and the gradients for the reference
        inputs=moved,
        actual=weights,  # only the gradients
        expected=reference.memory_analysis().output_size_in_bytes,
        probe=2 * weights,  # the reference's gradients, and perturbed weights
        largest=0,
        temporaries=count_temporaries(reference),
    )
    print(f"Trainer: {memory.peak / 1e9:.1f} GB per GPU")
    assert memory.peak < budget.usable
