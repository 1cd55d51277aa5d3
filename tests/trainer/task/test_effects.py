"""What a loss does to its model happens as in a plain loop, or a message names it."""

import functools

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from flax.training.train_state import TrainState

from jdml.aggregate import average_params, mean_gradients
from jdml.train import PoissonSampler, all_but
from tests.support.sharded import verify_split
from tests.trainer.programs import assert_same
from tests.trainer.small_models import SGD, Pair, X, linear, squares, trainer_of


def plain_loop(model, loss_fn, trained=nnx.Param):
    @nnx.jit
    def step(model, optimizer):
        optimizer.update(model, nnx.grad(loss_fn, argnums=nnx.DiffState(0, trained))(model, X))

    optimizer = nnx.Optimizer(model, SGD, wrt=trained)
    for _ in range(3):
        step(model, optimizer)
    return model


def trained(trainer):
    for _ in range(3):
        trainer.step(X)
    return trainer.model


CHAINS = {
    "plain": SGD,
    "workers": optax.chain(mean_gradients("data"), SGD),
    "local": optax.chain(SGD, average_params("data", every=1)),
}


@pytest.mark.quick("plain-teacher")
@pytest.mark.parametrize(
    ("chain", "frozen"),
    [("plain", None), ("plain", "teacher"), ("workers", "teacher"), ("local", None)],
)
def test_written_parameters_and_wider_state_last(chain, frozen):
    expected = plain_loop(Pair(), squares, nnx.PathContains("student") if frozen else nnx.Param)
    assert_same(trained(trainer_of(Pair, squares, CHAINS[chain], frozen=frozen)), expected)


@pytest.mark.slow
def test_a_write_that_only_transposes_a_parameter_lasts():
    def create():
        return nnx.Linear(X.shape[1], X.shape[1], rngs=nnx.Rngs(0))

    def loss_fn(model, x):
        model.kernel[...] = model.kernel[...].T
        return (model(x) ** 2).mean()

    assert_same(trained(trainer_of(create, loss_fn, SGD)), plain_loop(create(), loss_fn))


def test_spectral_normalization():
    def create():
        return nnx.SpectralNorm(linear(), rngs=nnx.Rngs(1))

    assert_same(trained(trainer_of(create(), squares)), plain_loop(create(), squares))


PASSING_ON = {
    "jit": nnx.jit(squares),
    "remat": nnx.remat(squares),
    "cond": lambda m, x: nnx.cond(x[0, 0] > 0, squares, squares, m, x),
    "loop": lambda m, x: nnx.fori_loop(0, 2, lambda _, c: (c[0], c[0](c[1])), (m, x))[1].sum(),
    "scan": lambda m, x: nnx.scan(
        lambda x, m: x * m.kernel, in_axes=(nnx.Carry, 0), out_axes=nnx.Carry
    )(x, m).sum(),
    "vmap": lambda m, x: nnx.vmap(lambda m: x @ m.kernel[...], in_axes=-1)(m).sum(),
}


@pytest.mark.parametrize("name", PASSING_ON)
def test_a_transform_that_passes_parameters_on_writes_none(name):
    assert not trainer_of(linear, PASSING_ON[name], mesh={})._state.task.model_loss.written


def casting(model, x):
    model.bias.set_value(model.bias[...].astype(jnp.bfloat16))
    return jnp.mean(x @ model.kernel[...])


def noting(model, x):
    model.in_features = len(x)
    model.last = nnx.Variable(x)
    model.inputs = nnx.Intermediate(x)
    return squares(model, x)


@pytest.mark.parametrize(
    ("loss_fn", "words"),
    [
        (casting, "gives bias another dtype"),
        (noting, "sets in_features, last of the model"),
        (lambda _, x: squares(linear(), x), "no trained weight has a gradient"),
        (lambda model, x: jnp.mean(model(x).argmax(-1) == 0), "no trained weight has a gradient"),
        (lambda model, x: jax.lax.stop_gradient(squares(model, x)), "no trained weight"),
    ],
)
def test_what_cannot_happen_is_named(loss_fn, words):
    with pytest.warns(UserWarning, match=words):
        trainer_of(linear, loss_fn)


def counting(model, x):
    model.in_features += 1
    return squares(model, x)


def initializing_once(model, x):
    if not getattr(model, "is_ready", False):
        model.bias[...] = -x.mean(0)
        model.is_ready = True
    return squares(model, x)


def remembering(model, x):
    model.last = nnx.Variable(x + getattr(model, "last", 0.0))
    return squares(model, model.last[...])


def shrinking(model, x):
    model.bias.set_value(0.5 * model.bias[...].astype(jnp.bfloat16))
    return jnp.mean(x @ model.kernel[...])


@pytest.mark.parametrize(
    ("loss_fn", "words"),
    [
        (counting, "sets in_features"),
        (initializing_once, "sets is_ready"),
        (remembering, "sets last"),
        (shrinking, "gives bias another dtype"),
    ],
)
def test_a_change_that_the_next_step_needs_is_refused(loss_fn, words):
    with pytest.raises(ValueError, match=f"{words}.* its next call depends on that"):
        trainer_of(linear, loss_fn)


def test_a_private_step_refuses_writes_to_weights():
    def loss_fn(model, x):
        model.kernel[...] = jnp.clip(model.kernel[...], -1, 1)
        return squares(model, x)

    privacy = PoissonSampler(X, 4, multiple_of=2).privacy(epsilon=1.0, delta=1e-3, num_steps=2)
    with pytest.raises(ValueError, match="writes to kernel, but with privacy="):
        trainer_of(linear, loss_fn, privacy=privacy)


def test_a_flag_that_every_call_sets_is_no_lost_change():
    def loss_fn(model, x):
        model.mode = "train"
        model.inputs = nnx.Intermediate(x + getattr(model, "inputs", 0.0))
        return squares(model, model.inputs[...])

    trainer_of(linear, loss_fn)


@pytest.mark.slow
def test_the_scales_of_fp8_layers_move_as_in_a_train_state():
    net = nn.Dense(4, dot_general_cls=functools.partial(nn.Fp8DotGeneral, amax_history_length=4))
    variables = net.init(jax.random.key(0), X)

    def loss_fn(variables, x):
        return jnp.mean(net.apply(variables, x) ** 2)

    state = TrainState.create(apply_fn=None, params=variables, tx=SGD)
    step = jax.jit(lambda state: state.apply_gradients(grads=jax.grad(loss_fn)(state.params, X)))
    trainer = trainer_of(variables, loss_fn)
    assert_same(trained(trainer), step(step(step(state))).params)
    assert trainer.verify(X)


@pytest.mark.parametrize("wrap", [lambda x: x, jax.jit])
def test_bound_arguments_stay_bound(wrap):
    seen = set()

    def loss_fn(weights, x, key, train):
        seen.add((key, train))
        return jnp.mean(x * weights)

    trainer_of(np.ones(4), wrap(functools.partial(loss_fn, key=7, train=False))).evaluate(X)
    assert seen == {(7, False)}


@pytest.mark.slow
@pytest.mark.usefixtures("without_pictures")
def test_integers_beyond_32_bits_are_named(tmp_path):
    small, large = {"id": np.arange(8)}, {"id": np.arange(8) + 2**31}
    trainer = trainer_of(np.ones(4), lambda weights, x: weights[x["id"] % 4].mean(), batch=small)
    for use in (trainer.step, trainer.evaluate, lambda x: trainer.fit(lambda _: x, tmp_path, 1)):
        with pytest.raises(ValueError, match="entry 'id' has integers beyond 32 bits"):
            use(large)


class Sampler(nnx.Module):
    def __init__(self):
        self.rngs, self.scale = nnx.Rngs(0), nnx.Param(jnp.ones(4))

    def __call__(self, x):
        return self.scale * self.rngs.normal(x.shape)


@pytest.mark.slow
def test_random_streams_go_on_in_predictions_and_within_an_evaluation():
    def loss_fn(model, x, key):
        return squares(model, x), {"drawn": jax.random.uniform(key)}

    model, trainer = Sampler(), trainer_of(Sampler, loss_fn)
    expected = np.concatenate([model(X) for _ in range(3)])
    found = np.concatenate([trainer.predict([X, X]), trainer.predict(X)])
    np.testing.assert_allclose(found, expected, rtol=1e-5)
    metrics = trainer.evaluate([X] * 3)
    assert metrics["loss"] == pytest.approx(np.mean(expected**2))
    assert metrics == trainer.evaluate([X] * 3)
    assert metrics["drawn"] != pytest.approx(trainer.evaluate(X)["drawn"])
    assert_same(trainer.model, Sampler(), atol=0)


@pytest.mark.slow
def test_predict_takes_inputs_without_their_labels():
    trainer = trainer_of(linear(), lambda model, pair: squares(model, pair[0]), batch=[X, X])
    assert trainer.predict([X, X]).shape == (16, 4)
    assert trainer.predict([X, X], lambda model, pair: model(pair[0])).shape == (8, 4)

    batch, dims = {"frames": np.stack([X] * 3), "labels": X}, {"frames": 1, "labels": 0}
    trainer = trainer_of(
        linear(), lambda m, x: squares(m, x["frames"]), batch=batch, sample_dims=dims
    )
    assert trainer.predict(batch["frames"], lambda model, x: model(x).mean(0)).shape == (8, 4)


@pytest.mark.slow
def test_a_model_may_close_over_an_array_of_its_function():
    def create():
        table = jnp.cos(jnp.arange(4.0))
        return nnx.Sequential(linear(), lambda x: x * table)

    assert trainer_of(create, squares).step(X)["loss"] == pytest.approx(float(squares(create(), X)))


@pytest.mark.slow
@pytest.mark.usefixtures("small_weights_sharded")
@pytest.mark.parametrize(
    ("chain", "mesh"), [("plain", {"fsdp": 2, "model": 2}), ("workers", {"data": 2, "model": 2})]
)
def test_an_fft_along_a_split_dim(chain, mesh):
    def loss_fn(weights, x):
        for weight in weights[:-1]:
            x += jnp.tanh(0.1 * jnp.fft.fft2(x).real @ weight)
        return jnp.mean((jnp.fft.irfft(jnp.fft.rfft(x, axis=1), axis=1) @ weights[-1]) ** 2)

    x = np.random.default_rng(0).normal(size=(8, 8, 8)).astype(np.float32)
    assert verify_split(trainer_of(list(x[:3] / 8), loss_fn, CHAINS[chain], x, mesh=mesh), x)


@pytest.mark.slow
def test_the_moving_average_warms_up_and_has_its_own_statistics():
    def create():
        return nnx.Sequential(linear(), nnx.BatchNorm(4, momentum=0.5, rngs=nnx.Rngs(0)))

    trainer, expected = trainer_of(create(), squares, ema=0.3, frozen="0/bias"), create()
    for decay in (2 / 11, 3 / 12, 0.3):
        trainer.step(X)
        expected = optax.incremental_update(jax.device_get(trainer.model), expected, 1 - decay)
    assert_same(trainer.ema_model, expected)
    expected.eval()
    assert trainer.evaluate(X)["loss"] == pytest.approx(float(squares(expected, X)), rel=1e-5)


@pytest.mark.slow
def test_a_run_cannot_get_a_moving_average_later(tmp_path):
    trainer_of(linear(), squares).save(tmp_path)
    with pytest.raises(ValueError, match="was started without ema="):
        trainer_of(linear(), squares, ema=0.9).restore(tmp_path)


def tied_layers():
    tied = linear()
    return nnx.Sequential(tied, linear(), tied)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("frozen", "trained_layer"),
    [("^layers/2/", 1), (all_but("^layers/0/"), 0), (lambda path: "/0/" not in path, 0)],
)
def test_a_tied_weight_is_frozen_by_any_path_that_names_it(frozen, trained_layer):
    expected = plain_loop(
        tied_layers(), squares, nnx.All(nnx.Param, nnx.PathContains(trained_layer))
    )
    assert_same(trained(trainer_of(tied_layers, squares, frozen=frozen)), expected)


@pytest.mark.slow
def test_a_weight_that_is_tied_into_a_tied_module_is_frozen_by_its_last_path():
    class Model(nnx.Module):
        def __init__(self):
            self.encoder = self.head = linear()
            self.bias = self.encoder.bias

        def __call__(self, x):
            return self.head(self.encoder(x))

    model = trained(trainer_of(Model, squares, frozen="head/bias"))
    np.testing.assert_array_equal(model.bias[...], Model().bias[...])
    assert (model.head.kernel[...] != Model().head.kernel[...]).any()


@pytest.mark.slow
def test_a_run_that_has_trained_such_a_weight_resumes_with_it(tmp_path):
    old = trainer_of(tied_layers, squares, optax.adam(0.1), ema=0.9)
    old.step(X)
    old.save(tmp_path)
    new = trainer_of(tied_layers, squares, optax.adam(0.1), ema=0.9, frozen="^layers/2/")
    with pytest.warns(UserWarning, match="mu/layers/0/bias.* cannot be used"):
        new.restore(tmp_path)
    new.step(X)
    assert_same(new.model.layers[2], old.model.layers[2])
    old.step(X)
    assert_same(new.model.layers[1], old.model.layers[1])  # Its moments were kept.


@pytest.mark.slow
@pytest.mark.usefixtures("without_pictures")
def test_a_metric_does_not_replace_the_step_number_in_the_log(tmp_path):
    trainer = trainer_of(linear(), lambda model, x: (squares(model, x), {"step": 7.5}))
    with pytest.warns(UserWarning, match="your metric is 'metric_step'"):
        (row,) = trainer.fit([X], tmp_path, 1).rows
    assert (row["step"], row["metric_step"]) == (1, 7.5)
