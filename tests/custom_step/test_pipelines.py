"""A step with stages gives one device's result, and sends what the Trainer's pipeline sends."""

from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import jdml
from jdml.aggregate import mean_gradients
from jdml.communicate.codecs import int8
from jdml.partition.pipeline import gpipe, interleaved
from jdml.sharding import bytes_per_axis, collectives
from jdml.train import Checkpointer
from tests.compiler.loss_passes.layered import (
    IMAGES,
    TOKENS,
    VECTORS,
    WIDTH,
    Gpt,
    Vit,
    drawn,
    gpt_loss,
    vit_loss,
)
from tests.custom_step.programs import SGD, Program, assert_close, run, update
from tests.support.sharded import assert_split
from tests.support.two_processes import launch

pytestmark = pytest.mark.slow

MESH = {"data": 2, "stage": 2}
WEIGHTS = drawn({"layers": (4, WIDTH, WIDTH), "head": (WIDTH, 8)})


def predict(weights, x, normalize=lambda x: x):
    def layer(x, kernel):
        return x + jnp.tanh(normalize(x @ kernel)), None

    return jax.lax.scan(layer, x, weights["layers"])[0] @ weights["head"]


def mean_square(weights, x):
    return jnp.mean(predict(weights, x) ** 2)


def create_scanned():
    return WEIGHTS, SGD.init(WEIGHTS)


def scanned(value_and_grad, loss_fn=mean_square):
    def step(weights, opt_state, x):
        loss, grads = value_and_grad(loss_fn)(weights, x)
        return *update(weights, opt_state, grads), loss

    return Program(create_scanned, step, (VECTORS,))


def evaluating(value_and_grad):
    """The model also runs before the loss, for its targets, and after the update."""

    def loss_fn(weights, x, targets):
        outputs = predict(weights, x)
        return jnp.mean((outputs - targets) ** 2), outputs

    def step(weights, opt_state, x):
        targets = predict(weights, 2 * x)
        results, grads = value_and_grad(loss_fn, has_aux=True)(weights, x, targets)
        weights, opt_state = update(weights, opt_state, grads)
        return weights, opt_state, (*results, mean_square(weights, x))

    return Program(create_scanned, step, (VECTORS,))


def two_losses(value_and_grad):
    """The second loss has no layers."""

    def step(weights, opt_state, x):
        loss, grads = value_and_grad(mean_square)(weights, x)
        other, grads["head"] = value_and_grad(lambda w: jnp.mean((x @ w) ** 2))(weights["head"])
        return *update(weights, opt_state, grads), (loss, other)

    return Program(create_scanned, step, (VECTORS,))


def linen(value_and_grad):
    def create():
        variables = Vit().init(jax.random.key(0), IMAGES)
        return variables, SGD.init(variables), jax.random.key(1)

    def step(variables, opt_state, key, batch):
        key, dropout_key = jax.random.split(key)
        loss, grads = value_and_grad(vit_loss)(variables, batch, dropout_key)
        return *update(variables, opt_state, grads), key, loss

    return Program(create, step, ((IMAGES, TOKENS[:, 0]),))


def with_nnx(value_and_grad, scans):
    def create():
        model = Gpt(scans=scans)
        return model, nnx.Optimizer(model, SGD, wrt=nnx.Param)

    def step(model, optimizer, tokens):
        results, grads = value_and_grad(gpt_loss, has_aux=True)(model, tokens)
        optimizer.update(model, grads)
        return model, optimizer, results

    return Program(create, step, (TOKENS,))


def nnx_loop(value_and_grad):
    return with_nnx(value_and_grad, scans=False)


def nnx_scan(value_and_grad):
    return with_nnx(value_and_grad, scans=True)


def run_on_one_device(make_program, num_steps=2):
    framework = nnx if make_program in (nnx_loop, nnx_scan) else jax
    program = make_program(framework.value_and_grad)
    return run(framework.jit(program.step), program.create(), program.data, num_steps)


def start(make_program, **options):
    program = make_program(jdml.value_and_grad)
    step = jdml.jit(program.step, **options)
    return step, step.init(program.create, *program.data), program.data


def list_collectives(lowered, mesh):
    return collectives(lowered.compile(), mesh)


@pytest.mark.parametrize(
    ("make_program", "options"),
    [
        (nnx_loop, {"mesh": {"stage": 2, "model": 2}}),
        (nnx_scan, {"mesh": MESH, "schedule": gpipe(), "micro_batches": 2}),
        (linen, {"mesh": MESH}),
        (evaluating, {"mesh": MESH}),
        (two_losses, {"mesh": MESH}),
        (scanned, {"mesh": {"stage": 2}, "schedule": interleaved(2), "remat": "full"}),
        (scanned, {"mesh": {"data": "auto", "stage": 4}}),
    ],
)
def test_a_step_with_stages_gives_the_result_of_one_device(make_program, options):
    """The NNX and Linen models have dropout."""
    step, state, data = start(make_program, **options)
    results = run(step, state, data)
    assert_close(results, run_on_one_device(make_program))
    assert_split(
        nnx.state(results[0]) if make_program in (nnx_loop, nnx_scan) else results[0], "stage"
    )
    found = list_collectives(step.lower(*results[:-1], *data), step.mesh)
    assert any(x.kind == "collective-permute" for x in found)


def test_scanned_layers_stay_on_their_stages_as_in_the_trainer(capsys):
    step, state, data = start(scanned, mesh=MESH)
    printed = capsys.readouterr()
    assert "2 stages run 2 + 2 layers" in printed.out + printed.err
    for leaf in jax.tree.leaves(state):
        assert leaf.ndim < 3 or leaf.addressable_data(0).shape == (2, WIDTH, WIDTH)

    trainer = jdml.Trainer(WEIGHTS, mean_square, SGD, VECTORS, mesh=MESH)
    expected = list_collectives(trainer.lower(), trainer.mesh)
    found = list_collectives(step.lower(*state, *data), step.mesh)
    assert len(found) <= len(expected)
    for axes, sent in bytes_per_axis(found).items():
        assert sent <= bytes_per_axis(expected)[axes]
    assert step.verify(*state, *data)
    assert "the bubble" in str(step.explain())


def test_a_model_outside_of_the_loss_does_not_displace_its_layers():
    _, (weights, _), _ = start(evaluating, mesh=MESH)
    assert weights["layers"].sharding.spec[0] == "stage"


def test_the_plan_says_that_the_layers_of_a_loop_move():
    step, state, data = start(linen, mesh=MESH)
    assert "scan over the layers" in str(step.explain(*state, *data))


@pytest.mark.parametrize("batch_size", [12, 3, 2])
def test_a_later_batch_need_not_suit_the_micro_batches(batch_size):
    step, state, _ = start(scanned, mesh=MESH, micro_batches=8)
    x = VECTORS[:batch_size]
    expected = jax.jit(scanned(jax.value_and_grad).step)(*create_scanned(), x)
    results = step(*state, x)
    assert_close(results, expected)
    assert results[0]["layers"].sharding == state[0]["layers"].sharding


def test_another_step_evaluates_the_weights_on_their_stages():
    _, (weights, _), _ = start(scanned, mesh=MESH)
    assert_close([jdml.jit(predict)(weights, VECTORS)], [predict(WEIGHTS, VECTORS)])


def test_the_users_own_axis_becomes_the_stages():
    mesh = jax.make_mesh((2, 2), ("batch", "depth"), devices=jax.devices()[:4])
    step, state, data = start(scanned, mesh=mesh, axis_roles={"depth": "stage"})
    results = run(step, state, data)
    assert_close(results, run_on_one_device(scanned))
    assert results[0]["layers"].sharding.spec[0] == "depth"


def test_a_run_resumes_with_other_stages(tmp_path):
    step, state, data = start(scanned, mesh=MESH)
    with Checkpointer(tmp_path) as saver:
        saver.save(1, run(step, state, data, 1)[:-1], wait=True)
        resumed = jdml.jit(scanned(jdml.value_and_grad).step, mesh={"stage": 4})
        state, _, done = resumed.restore(saver, create_scanned, *data)
    assert done == 1
    assert_close(run(resumed, state, data, 1), run_on_one_device(scanned))


def test_stages_and_the_codec_of_fsdp_work_in_two_processes(tmp_path):
    launch(Path(__file__).with_name("stages_program.py"), tmp_path)


def with_predictions(weights, x):
    y = predict(weights, x, lambda x: x - x.mean(0))
    return jnp.mean(y**2), {"outputs": y.T, "classes": y.argmax(-1), "largest": y.max()}


def loop_over_parts(weights, x, count):
    gradient = jax.jit(jax.value_and_grad(with_predictions, has_aux=True))
    parts = [gradient(weights, x[i::count]) for i in range(count)]
    (loss, aux), grads = jax.tree.map(lambda *arrays: sum(arrays) / count, *parts)
    for name in ("outputs", "classes"):
        stacked = np.stack([part[name] for (_, part), _ in parts], -1)
        aux[name] = stacked.reshape(*stacked.shape[:-2], -1)
    return (loss, aux), grads


@pytest.mark.parametrize(
    "options",
    [
        {"mesh": MESH, "micro_batches": 4},
        {"mesh": {"fsdp": 2, "stage": 2}, "micro_batches": 2, "accumulate": 2, "remat": "full"},
        {"mesh": {"data": "auto", "stage": 4}, "micro_batches": 4, "schedule": gpipe()},
        {"mesh": {"data": 1}, "micro_batches": 2, "accumulate": 2},
    ],
    ids=["data", "fsdp-accumulate", "planned", "one-device"],
)
def test_separate_losses_give_the_result_of_a_loop_over_the_parts(options):
    gradient = jdml.value_and_grad(with_predictions, has_aux=True)
    step = jdml.jit(gradient, loss_per_part=True, **options)
    for x in (VECTORS, VECTORS[:12]):  # The devices cannot share a part of the second.
        assert_close(step(WEIGHTS, x), loop_over_parts(WEIGHTS, x, 4))
    assert step.verify(WEIGHTS, VECTORS)
    found = list_collectives(step.lower(WEIGHTS, x), step.mesh)
    assert any(x.kind == "collective-permute" for x in found) == (step.mesh.size > 1)


def create_normalized():
    rngs = nnx.Rngs(0)
    layers = []
    for _ in range(2):
        layers.append(nnx.Linear(WIDTH, WIDTH, rngs=rngs))
        layers += [nnx.BatchNorm(WIDTH, momentum=0.5, rngs=rngs), nnx.Dropout(0.5, rngs=rngs)]
    return nnx.Sequential(*layers)


@pytest.mark.parametrize("workers", [None, "data"])
def test_separate_losses_have_the_statistics_and_dropout_of_the_trainer(workers):
    def loss_fn(model, x):
        return jnp.mean((model(x) - x) ** 2)

    def create():
        model = create_normalized()
        return model, nnx.Optimizer(model, chain, wrt=nnx.Param)

    def train_step(model, optimizer, x):
        optimizer.update(model, jdml.grad(loss_fn)(model, x))

    chain = optax.chain(mean_gradients(workers), SGD) if workers else SGD
    options = {"mesh": MESH, "micro_batches": 2, "loss_per_part": True}
    step = jdml.jit(train_step, workers=workers, **options)
    state = step.init(create, VECTORS)
    assert step.verify(*state, VECTORS)
    if workers:  # The Trainer derives its workers' keys in another way.
        return
    trainer = jdml.Trainer(create_normalized(), loss_fn, chain, VECTORS, **options)
    for _ in range(2):
        step(*state, VECTORS)
        trainer.step(VECTORS)
    assert_close([nnx.state(state[0])], [nnx.state(trainer.model)])


def test_a_pipeline_of_separate_losses_refuses_to_average_an_integer():
    def train_step(weights, total, x):
        def loss_fn(weights):
            total[...] += (x > 0).sum()
            return mean_square(weights, x)

        return jdml.grad(loss_fn)(weights)

    step = jdml.jit(train_step, mesh=MESH, micro_batches=2, loss_per_part=True)
    with pytest.raises(ValueError, match="cannot average its variable of type int32"):
        step(WEIGHTS, jax.new_ref(jnp.int32(0)), VECTORS)


def with_own_examples(weights, x):
    return mean_square(weights, jax.random.normal(jax.random.key(0), x.shape))


def with_batch_statistics(weights, x):
    return jnp.mean(predict(weights, x, lambda x: x - x.mean(0)) ** 2)


@pytest.mark.parametrize(
    ("loss_fn", "options", "message"),
    [
        (with_batch_statistics, {"mesh": MESH}, "would change the result .* loss_per_part=True"),
        (lambda w, x: (x @ w["head"]).mean(), {"mesh": MESH}, "no repeated layers"),
        (with_own_examples, {"mesh": MESH}, "draws its own examples"),
        (mean_square, {"mesh": MESH, "precision": "float16"}, "does not work with a pipeline"),
        (mean_square, {"mesh": MESH, "micro_batches": 3}, "multiple of 6 samples"),
        (mean_square, {"mesh": MESH, "schedule": "gpipe"}, r"such as gpipe\(\)"),
        (mean_square, {"mesh": {"data": 2}, "micro_batches": 2}, "jit: micro_batches= needs a pip"),
        (mean_square, {"mesh": {"data": 2}, "fsdp_codec": int8()}, "jit: fsdp_codec= needs an ax"),
        (mean_square, {"mesh": {"fsdp": 2}, "fsdp_codec": int8()}, "has nothing to send"),
    ],
)
def test_refusals(loss_fn, options, message):
    with pytest.raises(ValueError, match=message):
        start(lambda value_and_grad: scanned(value_and_grad, loss_fn), **options)
