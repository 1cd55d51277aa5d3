"""A Trainer with stages gives one device's result, and keeps the model's own tree."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jdml
from jdml.aggregate import mean_gradients
from jdml.communicate.codecs import int8
from jdml.partition.pipeline import gpipe, interleaved, zero_bubble
from jdml.sharding import bytes_per_axis, collectives
from tests.compiler.loss_passes.layered import MODELS, VECTORS, WIDTH, mlp, mlp_loss
from tests.support.sharded import assert_split, assert_trainer_split, verify_split
from tests.trainer.programs import assert_same


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "mesh", "options"),
    [
        ("gpt", {"stage": 2, "fsdp": 2, "model": 2}, {}),
        ("uneven scan", {"stage": 2, "model": 2}, {"schedule": interleaved(2)}),
        ("vit", {"data": 2, "stage": 2, "model": 2}, {"schedule": zero_bubble()}),
        ("dit", {"stage": 4, "model": 2}, {}),
        ("penalized", {"data": 2, "stage": 4}, {"schedule": gpipe(), "micro_batches": 4}),
        ("per sample", {"stage": 4, "fsdp": 2}, {}),
    ],
)
def test_the_gradients_are_those_of_one_device(name, mesh, options):
    """The models draw random numbers, which must be those of one device too."""
    model = MODELS[name]
    assert verify_split(model.trainer(mesh, **options), model.batch, tolerance=1e-5)


@pytest.mark.slow
def test_a_scan_is_stored_by_layer_and_evaluated_as_on_one_device():
    model = MODELS["scanned"]
    trainer, rows = model.trainer({"data": 2, "stage": 4}), model.batch[:11]
    assert trainer.specs["blocks"]["qkv"]["kernel"].get_value()[0] == "stage"
    assert trainer.evaluate(rows) == pytest.approx(model.trainer({}).evaluate(rows), rel=1e-5)
    assert_split(trainer.model, "stage")


@pytest.mark.slow
def test_verify_says_that_a_head_of_zeros_hides_the_layers():
    model = mlp(depth=3)
    model.create["head"] *= 0
    assert "7 gradients are zero" in str(model.trainer({"stage": 3}).verify(VECTORS))


@pytest.mark.slow
def test_two_stacks_gain_little_but_are_right():
    model = MODELS["translation"]
    with pytest.warns(UserWarning, match="gains little"):
        trainer = model.trainer({"stage": 2})
    assert verify_split(trainer, model.batch, tolerance=1e-5)


def alone(model, optimizer, steps):
    @jax.jit
    def step(params, state):
        updates, state = optimizer.update(jax.grad(mlp_loss)(params, VECTORS), state, params)
        return optax.apply_updates(params, updates), state

    params, state = model.create, jax.jit(optimizer.init)(model.create)
    for _ in range(steps):
        params, state = step(params, state)
    return params


def by_path(f):
    return lambda tree: jax.tree.map_with_path(
        lambda path, x: f(jax.tree_util.keystr(path), x), tree
    )


OPTIMIZERS = {
    # The decay spares vectors and one layer; clipping sees all layers, and LAMB each one alone.
    "masks and norms": optax.chain(
        optax.clip_by_global_norm(0.1),
        optax.lamb(0.05, weight_decay=1, mask=by_path(lambda p, x: x.ndim > 1 and "[1]" not in p)),
    ),
    "muon": optax.contrib.muon(0.02),
    "adafactor": optax.adafactor(0.05, min_dim_size_to_factor=4),
    "branches": optax.apply_if_finite(optax.sgd(0.05, momentum=0.9), 3),
}


def sent_over_stages(trainer):
    return bytes_per_axis(collectives(trainer.lower().compile(), trainer.mesh))[("stage",)]


@pytest.mark.quick("masks and norms")
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_an_optimizer_sees_single_layers_that_stay_on_their_stages(name):
    model = mlp(depth=3)
    trainer = model.trainer({"stage": 2}, OPTIMIZERS[name], micro_batches=2)
    for _ in range(2):
        trainer.step(VECTORS)
    assert_same(trainer.model, alone(model, OPTIMIZERS[name], 2))
    assert_trainer_split(trainer)
    # Beside the activations and the head's gradient, a stage sends less than half of a kernel.
    assert sent_over_stages(trainer) < VECTORS.nbytes + 4 * WIDTH * (2 + WIDTH // 2)


@pytest.mark.slow
def test_a_run_resumes_with_other_stages_and_without(tmp_path):
    model, optimizer = mlp(), optax.adam(0.01)
    for steps, mesh in ((3, {"stage": 4}), (4, {"data": 2}), (6, {"stage": 2, "fsdp": 2})):
        trainer = model.trainer(mesh, optimizer, ema=0.5)
        result = trainer.fit([VECTORS], tmp_path, steps, validation=VECTORS, eval_every=2)
        assert_trainer_split(trainer)
    assert_same(trainer.model, alone(model, optimizer, 6))
    averages = [alone(model, optimizer, steps)["layers"][2]["w"] for steps in range(7)]
    wanted = averages[0]
    for step, weight in enumerate(averages):  # the decay is still warming up
        wanted += 9 / (10 + step) * (weight - wanted)
    np.testing.assert_allclose(trainer.ema_model["layers"][2]["w"], wanted, atol=2e-5)
    loss = float(mlp_loss(jax.device_get(trainer.ema_model), VECTORS))
    assert result.rows[-1]["val_loss"] == pytest.approx(loss, rel=1e-4)
    assert b'"layers/3/w"' in trainer.export(tmp_path).read_bytes()


@pytest.mark.slow
@pytest.mark.parametrize("way", ["frozen", "workers", "accumulate"])
def test_layers_that_cannot_stay_stacked_are_named_and_right(way):
    model, reference = mlp(), optax.sgd(0.1)
    options = {
        "frozen": {"frozen": "layers/1/"},
        "workers": {"optimizer": optax.chain(mean_gradients("data"), reference)},
        "accumulate": {"accumulate": 2},
    }
    trainer = model.trainer({"data": 2, "stage": 2}, **options[way])
    assert "4.10 kB of the layers' weights" in str(trainer.explain())
    trainer.step(VECTORS)
    wanted = alone(model, reference, 1)
    if way == "frozen":
        wanted["layers"][1] = model.create["layers"][1]
    assert_same(trainer.model, wanted)
    assert_trainer_split(trainer, whole_over=["stage"])


def embed(params, x, normalize=lambda x: x):
    for layer in params["layers"]:
        x += jnp.tanh(normalize(x @ layer["w"]))
    return x


def contrastive_loss(params, x, key):
    kept = jax.random.bernoulli(key, 0.8, x.shape)
    z = embed(params, x * kept) @ params["head"]
    scores = z @ z.T
    return -jnp.diag(jax.nn.log_softmax(scores)).mean(), {"best": scores.max()}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mesh", "options"),
    [
        ({"data": 2, "stage": 2}, {}),
        ({"fsdp": 2, "stage": 2, "model": 2}, {"remat": "full", "schedule": zero_bubble()}),
        ({"data": 2, "stage": 2}, {"accumulate": 2}),
        ({"data": 2, "stage": 2}, {"tx": optax.chain(mean_gradients("data"), optax.sgd(0.1))}),
    ],
    ids=["data", "fsdp", "accumulate", "workers"],
)
def test_a_contrastive_loss_compares_all_examples(mesh, options):
    def loss_fn(params, x):
        return contrastive_loss(params, x, jax.random.key(1))

    params, options = mlp().create, dict(options)
    tx = options.pop("tx", optax.sgd(0.1))
    trainer = jdml.Trainer(params, loss_fn, tx, VECTORS, mesh=mesh, **options)
    assert "a second forward pass, because the dot_general at" in str(trainer.explain())
    for batch in (VECTORS, VECTORS[:12]):
        (loss, metrics), gradients = jax.value_and_grad(loss_fn, has_aux=True)(params, batch)
        params = jax.tree.map(lambda x, gradient: x - 0.1 * gradient, params, gradients)
        found = trainer.step(batch)
        assert_same((found["loss"], found["best"]), (loss, metrics["best"]))
    assert_same(trainer.model, params)
    assert_same(np.float32(trainer.evaluate(VECTORS)["loss"]), loss_fn(params, VECTORS)[0])


@pytest.mark.slow
def test_a_second_forward_pass_sends_activations_but_no_weights():
    def sent(loss_fn):
        arguments = mlp().create, loss_fn, optax.sgd(0.1), VECTORS
        return sent_over_stages(jdml.Trainer(*arguments, mesh={"stage": 2}))

    one_pass = sent(mlp_loss)
    two_passes = sent(lambda params, x: jnp.sqrt(mlp_loss(params, x)))
    assert one_pass < two_passes <= one_pass + VECTORS.nbytes + 64  # and a few scalars


@pytest.mark.slow
def test_batch_statistics_need_a_loss_per_part():
    def loss_fn(params, x):
        return jnp.mean(embed(params, x, lambda x: x - x.mean(0)) ** 2)

    params = mlp().create
    arguments = params, loss_fn, optax.sgd(0.1), VECTORS
    options = {"mesh": {"stage": 2}, "micro_batches": 2}
    with pytest.raises(ValueError, match=r"statistic of the batch at \S*py:\d+.*loss_per_part"):
        jdml.Trainer(*arguments, **options)
    trainer = jdml.Trainer(*arguments, **options, loss_per_part=True)
    wanted = (loss_fn(params, VECTORS[::2]) + loss_fn(params, VECTORS[1::2])) / 2
    assert_same(trainer.step(VECTORS)["loss"], wanted)


@pytest.mark.slow
def test_the_codecs_of_the_stages():
    exact = mlp().trainer({"stage": 2})
    quantized = mlp().trainer({"stage": 2}, stage_codec=int8(), ends_codec=int8())
    assert sent_over_stages(quantized) < 0.35 * sent_over_stages(exact)  # 20 bytes for 64
    verified = verify_split(quantized, VECTORS)
    assert max(verified.errors.values()) < 1e-5 < max(verified.codec_errors.values()) < 0.05
    found, wanted = (float(trainer.step(VECTORS)["loss"]) for trainer in (quantized, exact))
    assert found == pytest.approx(wanted, rel=0.01)


@pytest.mark.parametrize(
    ("mesh", "options", "message"),
    [
        ({"data": 2}, {"micro_batches": 4}, "micro_batches= needs a pipeline.*accumulate="),
        ({"data": 2}, {"stage_codec": int8()}, "stage_codec= needs a pipeline"),
        ({"data": 4, "stage": 2}, {"micro_batches": 8}, "multiple of 32 samples"),
    ],
)
def test_refusals(mesh, options, message):
    with pytest.raises(ValueError, match=message):
        mlp().trainer(mesh, **options)


@pytest.mark.slow
@pytest.mark.parametrize("remat", ["none", "full"])
def test_layers_that_differ_in_their_window_form_even_stages(remat, monkeypatch):
    def loss_fn(layers, batch):
        x, at = batch["x"], batch["positions"]
        causal = at[:, :, None] >= at[:, None]
        for number, (query, key, value) in enumerate(layers, 1):
            scores = (x @ query) @ (x @ key).mT / number
            mask = causal & (at[:, :, None] < at[:, None] + 4) if number % 3 else causal
            x += jax.nn.softmax(jnp.where(mask, scores, -1e30)) @ (x @ value)
        return jnp.mean(x**2)

    if remat == "full":  # the two kinds of attention are then fused, in different ways
        monkeypatch.setattr("jdml.compiler.planning.attention.MIN_LENGTH", 0)
    random = np.random.default_rng(0)
    layers = list(map(list, random.normal(size=(8, 3, 8, 8)) / 8))
    batch = {"x": random.normal(size=(4, 16, 8)), "positions": np.tile(np.arange(16), (4, 1))}
    trainer = jdml.Trainer(layers, loss_fn, optax.sgd(0.1), batch, mesh={"stage": 2}, remat=remat)
    assert "run 4 + 4 layers, and each holds 50 %" in str(trainer.explain())
    assert verify_split(trainer, batch)


@pytest.mark.slow
def test_layers_stay_layers_when_fused_attention_computes_their_mask_once(monkeypatch):
    @jax.jit
    def same_document(ids):
        return (ids // 2)[:, :, None] == (ids // 2)[:, None]

    def loss_fn(layers, batch):
        x, ids = batch
        for weights in layers:
            query, key, value = (x @ weight for weight in weights)
            visible = same_document(ids) & (ids > 0)[:, None] & jnp.tri(16, dtype=bool)
            x += jax.nn.softmax(jnp.where(visible, query @ key.mT, -1e30)) @ value
        return jnp.mean(x**2)

    monkeypatch.setattr("jdml.compiler.planning.attention.MIN_LENGTH", 0)
    random = np.random.default_rng(0)
    layers = list(map(list, np.float32(random.normal(size=(2, 3, 8, 8)) / 8)))
    batch = np.float32(random.normal(size=(2, 16, 8))), random.integers(4, size=(2, 16))
    trainer = jdml.Trainer(layers, loss_fn, optax.sgd(1.0), batch, mesh={"stage": 2})
    assert "is fused" in str(trainer.explain())
    trainer.step(batch)
    gradients = jax.jit(jax.grad(loss_fn))(layers, batch)
    assert_same(trainer.model, jax.tree.map(np.subtract, layers, gradients))
    assert_trainer_split(trainer)
