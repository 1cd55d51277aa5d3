"""``Trainer.verify`` finds each kind of bug, and does not mistake rounding for one."""

import warnings

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

import jdml
from jdml.aggregate import mean_gradients, parameter_server, per_worker
from jdml.communicate import error_feedback
from jdml.communicate.codecs import int8
from jdml.train.task.optimizer import OptimizerCall
from jdml.train.task.pure_loss import ModelLoss
from tests.support.sharded import verify_split
from tests.trainer.programs import CONTRASTIVE, LINEAR, NNX, assert_same, batch_at, make
from tests.trainer.small_models import Pair, X, squares, trainer_of

ALL_AXES = {"data": 2, "fsdp": 2, "model": 2}
INT8 = optax.chain(mean_gradients("data", int8()), optax.sgd(0.1))


def test_a_right_step_passes_and_no_state_changes():
    trainer, untouched = make(LINEAR, frozen="b"), make(LINEAR, frozen="b")
    for each in (trainer, untouched):
        each.step(batch_at(0))
    result = verify_split(trainer, batch_at(1))
    assert result
    assert (result.reference, list(result.errors)) == ("one device", ["w"])
    assert result.loss == pytest.approx(float(untouched.step(batch_at(1))["loss"]))
    trainer.step(batch_at(1))
    assert_same(trainer.model, untouched.model, atol=0)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:A device sends")  # the specs are chosen to be wrong, not cheap
def test_it_catches_a_convolution_that_xla_partitions_wrongly(monkeypatch):
    mesh, random = jdml.make_mesh({"data": 2, "model": 4}), np.random.default_rng(0)
    signals = random.normal(size=(2, 4, 4)).astype(np.float32)
    params = {"kernel": random.normal(size=(4, 4, 7)) / 6, "gain": np.ones((4, 1))}
    specs = {"kernel": P(), "gain": P()}

    def loss_fn(params, x):
        by_row = NamedSharding(mesh, P("data", None, "model"))
        x = jax.lax.with_sharding_constraint(x * params["gain"], by_row)
        y = jax.lax.conv_general_dilated(x, params["kernel"], (2,), [(3, 3)])
        return jnp.mean(jax.lax.with_sharding_constraint(y, by_row) ** 2)

    def verified():
        trainer = jdml.Trainer(params, loss_fn, optax.sgd(0.1), signals, mesh=mesh, specs=specs)
        return trainer.verify(signals)

    assert verified()
    monkeypatch.setattr(
        "jdml.compiler.gradient_passes.xla_workarounds.rewrite._WORKAROUNDS_ENABLED", False
    )
    with pytest.warns(UserWarning, match="differs from one device.*gain by"):
        result = verified()
    assert not result
    assert result.errors["gain"] > 0.01


def after_mean(codec):
    return optax.chain(mean_gradients("data", codec), optax.sgd(0.1, momentum=0.9))


@pytest.mark.slow
@pytest.mark.parametrize("codec", [None, error_feedback(int8())], ids=["exact", "int8"])
def test_the_update_of_workers_is_compared_and_a_codecs_error_is_no_difference(codec):
    trainer = make(NNX, after_mean(codec), mesh={"data": 2})
    trainer.step(batch_at(0))
    result = verify_split(trainer, batch_at(1))
    assert (bool(result), result.reference, result.not_compared) == (True, "one device", ())
    assert ("the updated weights" in str(result)) == (codec is None)
    if codec is not None:
        assert 1e-4 < result.update_errors["head/kernel"] < 0.02  # about that of two roundings
        assert "the codec changes the median update by" in str(result)


@pytest.mark.slow
def test_clipping_before_the_mean_is_not_taken_for_a_codecs_error():
    clip = per_worker(optax.clip_by_global_norm(0.1))
    optimizer = optax.chain(clip, after_mean(int8()))
    result = make(LINEAR, optimizer, mesh={"data": 2}).verify(batch_at(0))
    assert "before mean_gradients" in result.not_compared[0]
    assert not result.update_errors


@pytest.mark.slow
def test_the_update_of_another_method_is_not_compared():
    result = make(LINEAR, parameter_server(optax.sgd(0.1), "data")).verify(batch_at(0))
    assert result
    assert result.not_compared == ("what the workers exchange, and their updated weights",)


@pytest.mark.slow
def test_it_shows_that_workers_change_a_contrastive_loss():
    with pytest.warns(UserWarning, match="2 of 2 gradients differ"):
        assert not make(CONTRASTIVE, INT8, loss_per_part=True).verify(batch_at(0))


@pytest.mark.slow
def test_workers_with_dropout_are_compared_with_workers_of_one_device():
    result = verify_split(make(NNX, INT8, mesh=ALL_AXES, loss_per_part=True), batch_at(0))
    assert result
    assert result.reference == "2 workers of one device each"
    assert "not compared: what the workers exchange" in str(result)


@pytest.mark.slow
def test_an_offloaded_optimizer_is_compared_too():
    trainer = trainer_of(Pair(), squares, optax.adam(0.1), optimizer_memory="pinned_host")
    for _ in range(2):
        trainer.step(X)
        assert "also equal: the new state, the updated weights" in str(trainer.verify(X))


def changing_loss(change):
    """Plants a fault in the wrapper of the loss: ``change(right loss, *its arguments)``."""
    right = ModelLoss.__call__
    return ModelLoss, "__call__", lambda self, *xs: change(lambda *ys: right(self, *ys), *xs)


def changing_results(change):
    def wrong(right, params, state, *others):
        loss, (metrics, new) = right(params, state, *others)
        loss, metrics, new = change(loss, metrics, new, state)
        return loss, (metrics, new)

    return changing_loss(wrong)


def round_down(x):
    return x if jnp.issubdtype(x.dtype, jax.dtypes.prng_key) else jnp.floor(x)


def steeper(x):
    return 1.01 * x - jax.lax.stop_gradient(0.01 * x)


FAULTS = {
    "loss": (changing_results(lambda x, m, new, _: (x + 0.01, m, new)), {"the loss"}),
    "gradient": (changing_results(lambda x, m, new, _: (steeper(x), m, new)), {"layers/0/student"}),
    "metric": (
        changing_results(lambda x, m, new, _: (x, m | {"rows": 4}, new)),
        {"the metric rows"},
    ),
    "state": (
        changing_results(lambda x, m, _, old: (x, m, old)),
        {"the state layers/0/size", "the state layers/1/rngs/count"},
    ),
    "key": (
        changing_loss(lambda right, *xs: right(*xs[:3], jax.random.key(1))),
        {"the metric drawn"},
    ),
    "rounded state": (
        changing_results(lambda x, m, new, _: (x, m, jax.tree.map(round_down, new))),
        {"the state layers/0/size"},
    ),
    "write": (
        ("jdml.train.task.pure_loss.with_writes", lambda m, *_: m),
        {"the update of layers/0/teacher"},
    ),
    "decay": (
        (OptimizerCall, "for_step", lambda *_: optax.adam(0.1)),
        {"the update of layers/0/student", "the update of layers/0/teacher"},
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", FAULTS)
def test_a_planted_fault_is_found_and_nothing_else(name, monkeypatch):
    def loss_fn(model, x, key):
        return squares(model, x), {"rows": len(x), "drawn": jax.random.uniform(key)}

    fault, expected = FAULTS[name]
    monkeypatch.setattr(*fault)
    model = nnx.Sequential(Pair(), nnx.Dropout(0.5, rngs=nnx.Rngs(0)))
    with pytest.warns(UserWarning, match="differs from one device"):
        result = trainer_of(model, loss_fn, optax.adamw(0.1, weight_decay=0.1)).verify(X)
    assert not result
    assert {*result.differing, *result.others_differing} == expected


@pytest.mark.slow
def test_a_wide_tolerance_passes_a_small_error_and_no_other(monkeypatch):
    def loss_fn(weights, x):  # rounding changes the result by as much as it is
        return jnp.mean((x @ weights - 1.0000003 * x @ X[:4]) ** 2)

    for factor, is_true in ((1.01, True), (1.2, False)):
        with monkeypatch.context() as patch, warnings.catch_warnings(action="ignore"):
            patch.setattr(*changing_results(lambda x, m, new, _, f=factor: (f * x, m, new)))
            result = trainer_of(X[:4], loss_fn, mesh={}).verify(X)
        assert result.tolerance > 1
        assert (bool(result), bool(result.undecided)) == (is_true, not is_true)


@pytest.mark.slow
def test_frequencies_and_gradients_of_zero_raise_no_alarm_and_hide_no_fault(monkeypatch):
    def loss_fn(model, x):
        x += jnp.sin(jnp.einsum("t,f->tf", 2000.0 + jnp.arange(len(x)), model["frequencies"]))
        keys = x @ model["key"] + model["bias"]  # which the softmax cancels
        centered = (x - x.mean(0)) @ model["key"]
        return jnp.mean((jax.nn.softmax(x @ keys.T) @ x) ** 2), {"mean": centered.mean()}

    def verified():
        model = {"frequencies": X[0], "key": X[:4] / 2, "bias": X[1]}
        return trainer_of(model, loss_fn, frozen="frequencies", precision="bfloat16").verify(X)

    result = verified()
    assert result
    assert max(*result.errors.values(), *result.other_errors.values(), result.tolerance) < 0.1
    monkeypatch.setattr(*changing_results(lambda x, m, new, _: (1.2 * x, m, new)))
    with pytest.warns(UserWarning, match="differs from one device"):
        assert verified().differing == ["key"]
