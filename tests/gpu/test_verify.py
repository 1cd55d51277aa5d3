"""``verify`` of the README's Llama 3 8B fits its eight H100s, for short sequences."""

import functools

import jax
import numpy as np
import optax
import pytest
from flax import nnx
from rich.console import Console

import jdml
from benchmarks.memory.models import Llama, padded_cross_entropy
from jdml.compiler.costs.chips.device_memory import get_memory_budget
from jdml.compiler.costs.compiled.program import compile_for_mesh, count_device_bytes
from jdml.custom_step.verify import outcomes
from jdml.custom_step.verify.step_under_test import CustomStepUnderTest
from jdml.custom_step.verify.tapped_function import TappedFunction
from jdml.sharding import gpu_devices
from jdml.sharding.paths import leaves_with_paths
from jdml.sharding.programs.memory import peak_bytes
from jdml.step.verify.exchange_errors import ExchangeCheck
from jdml.step.verify.memory import choose_reference
from jdml.step.verify.outcome import StepOutcome, compute_distances, relative_errors
from jdml.step.verify.step_under_test import ReferenceInputs, without_codecs
from jdml.train.step.diagnostics import MEAN_GRADIENTS
from jdml.train.step.function import place_shapes
from jdml.train.task import verify as trainer_verify
from jdml.train.task.loss_call import LossExtras
from jdml.train.task.reference import OtherInputs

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


def fit(step, budget):
    """Returns the run of a step on shapes, and the layout and memory of its comparison."""
    run = step.run(without_codecs, ExchangeCheck(step.mesh), budget.limit)
    chosen = choose_reference(step, run, budget)
    assert "sharded" in chosen.program.layout.name
    return run, chosen.program.layout, chosen.memory


def return_shapes(jitted, mesh):
    """Returns a function that compiles, and gives the shapes and shardings of the results."""

    def call(*arguments):
        compiled = compile_on(mesh, jitted, *arguments)
        return jax.tree.map(
            lambda shape, sharding: jax.ShapeDtypeStruct(
                shape.shape, shape.dtype, sharding=sharding
            ),
            compiled.out_info,
            compiled.output_shardings,
        )

    call.lower = jitted.lower
    return call


def test_a_custom_step_is_verified_on_512_tokens(monkeypatch):
    devices = gpu_devices("h100", 8)
    budget = get_memory_budget(devices)
    step = jdml.jit(train_step, devices=devices, donate_argnums=(0, 1), console=QUIET)
    step.lower(*step.abstract_state(create, make_batch(4096)), make_batch(512))
    program = step._plans.plan_newest_memory().step
    make_jitted = TappedFunction.with_taps.func
    on_shapes = property(lambda tapped: return_shapes(make_jitted(tapped), tapped.mesh))
    monkeypatch.setattr(TappedFunction, "with_taps", on_shapes)
    monkeypatch.setattr(outcomes, "_counts_as_floats", lambda array: array)
    leaves = program.function.signature.abstract_leaves
    run, layout, memory = fit(CustomStepUnderTest(lambda _: (program, leaves)), budget)
    # The state and two outcomes have 11 float32 copies of the 8 billion weights.
    print(f"jdml.jit: {memory.peak / 1e9:.1f} GB per GPU")
    assert 11 * 4 * 8.03e9 / 8 < memory.peak < budget.usable

    # The count has the reference's temporaries where it measures errors, so those must be smaller.
    run = layout.place(run, program.function.signature.batch_dims)
    before = run.name_old_values(run.inputs)
    errors = compile_on(program.mesh, relative_errors, run.outcome, run.outcome, before)
    distances = compile_on(program.mesh, compute_distances, run.outcome, run.outcome)
    assert max(map(count_temporaries, (errors, distances))) < memory.temporaries


def test_a_trainer_is_verified_on_512_tokens(monkeypatch):
    devices = gpu_devices("h100", 8)
    budget = get_memory_budget(devices)
    arguments = create_model, padded_cross_entropy, OPTIMIZER, make_batch(4096)
    state = jdml.Trainer(*arguments, devices=devices, console=QUIET)._state
    held = state.planned_step.program.function.layout.abstract
    key = jax.eval_shape(jax.random.key, 0)
    scalar = jax.ShapeDtypeStruct((), "float32")

    def run_on_shapes(under_test, change_plan, has_update, *_):
        batch = under_test.batch
        # The step runs without its optimizer, on a copy of the weights that it donates.
        init_state, step, _ = under_test._build_step(change_plan, has_update, (MEAN_GRADIENTS,))
        task = state.task
        copy = init_state.abstract(task.params, key, task.model_state)
        lower = functools.partial(step.lower, copy, place_shapes(step.config, batch))
        step_bytes = peak_bytes(compile_for_mesh(lower, under_test.mesh, is_attached=False))
        assert count_device_bytes(held) + step_bytes < budget.usable

        model_state = jax.eval_shape(state.task.model_loss.unwrap_state, held.model_state, key)
        extras = LossExtras(None, None)
        others = OtherInputs(model_state, [], key.update(shape=(1,)), key, np.float32(1), extras)
        gradients = {path: weight.update() for path, weight in leaves_with_paths(held.params)}
        outcome = StepOutcome(scalar, {}, gradients, {}, {})
        return ReferenceInputs(held.params, batch, others, {}, {}), outcome

    monkeypatch.setattr(trainer_verify.TrainerUnderTest, "_run_step", run_on_shapes)
    monkeypatch.setattr(type(state), "read_train_state", lambda _: held)
    run, _, memory = fit(trainer_verify.TrainerUnderTest(state, make_batch(512)), budget)
    assert run.not_compared == ["the updated weights, for lack of memory"]
    print(f"Trainer: {memory.peak / 1e9:.1f} GB per GPU")
    assert memory.peak < budget.usable
