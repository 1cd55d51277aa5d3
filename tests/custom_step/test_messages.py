"""What a step of ``jdml.jit`` reports is true of the user's program."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jdml
from jdml.aggregate import mean_gradients
from jdml.communicate.codecs import int8
from jdml.train import Checkpointer

pytestmark = pytest.mark.slow

PARAMS = {"kernel": np.ones((4, 3), np.float32), "bias": np.ones(3, np.float32)}
BATCH = np.ones((24, 4), np.float32)


def loss_fn(params, *batches):
    return sum(jnp.mean((batch @ params["kernel"] + params["bias"]) ** 2) for batch in batches)


def make(tx, **options):
    def train_step(params, state, batch):
        updates, state = tx.update(jdml.grad(loss_fn)(params, batch), state, params)
        return optax.apply_updates(params, updates), state

    return jdml.jit(train_step, mesh={"data": 2}, **options), lambda: (PARAMS, tx.init(PARAMS))


def test_explain_names_the_loss_both_batches_and_an_idle_fsdp_axis():
    step = jdml.jit(jdml.grad(loss_fn), mesh={"fsdp": 2})
    report = str(step.explain(PARAMS, BATCH, BATCH[:16]))
    assert f"the loss at {__file__}:{loss_fn.__code__.co_firstlineno + 1} " in report
    assert "on 24 and 16 examples" in report
    assert "'fsdp' shards only the batch" in report
    assert "at least 65,536 elements" in " ".join(report.split())


def test_weights_that_optax_freezes_do_not_count_as_trained():
    step, create = make(optax.masked(optax.set_to_zero(), {"kernel": True, "bias": False}))
    assert "trains 3 of its 15 weights" in str(step.explain(*create(), BATCH))


def test_nan_on_both_sides_is_not_called_a_difference():
    step, create = make(optax.sgd(0.1))
    with pytest.warns(jdml.ResultWarning, match="cannot compare .* not finite on either"):
        assert not step.verify(*create(), BATCH * np.nan)


def test_a_mistyped_axis_gets_the_right_name():
    step, create = make(mean_gradients("dta"), workers="data")
    with pytest.raises(ValueError, match="did you mean 'data'") as info:
        step.init(create, BATCH)
    assert "sample_dims" not in str(getattr(info.value, "__notes__", ""))


@pytest.mark.parametrize("workers", [None, "data"])
def test_a_restore_reports_that_it_keeps_an_injected_rate(workers, tmp_path, capsys):
    def with_rate(rate):
        methods = [mean_gradients("data")] if workers else []
        sgd = optax.inject_hyperparams(optax.sgd)(rate)
        return make(optax.chain(*methods, sgd), workers=workers)

    message = "the checkpoint's 0.1 overrides the initial value 0.5"
    with Checkpointer(tmp_path) as saver:
        step, create = with_rate(0.1)
        saver.save(1, step.init(create, BATCH), wait=True)
        step.restore(saver, create, BATCH)
        assert "overrides" not in capsys.readouterr().out
        step, create = with_rate(0.5)
        step.restore(saver, create, BATCH)
        assert message in capsys.readouterr().out
        with pytest.warns(jdml.CheckpointWarning, match=message):
            saver.restore(step.init(create, BATCH) if workers else create)
        saver.restore(step.abstract_state(create, BATCH))


@pytest.mark.parametrize("method", ["lower", "explain", "verify"])
def test_a_missing_self_is_explained(method):
    class Agent:
        @jdml.jit
        def update(self, batch):
            return batch

    with pytest.raises(TypeError, match=rf"obj\.update\.{method}\(obj"):
        getattr(Agent().update, method)(1.0)


@pytest.mark.slow
def test_weights_that_are_gathered_without_the_codec_are_reported(caplog):
    sharding = jax.NamedSharding(jdml.make_mesh({"data": 8}), jax.P("data"))
    weight = jnp.ones((1024, 1024), device=sharding)

    def step(weight, x):
        return weight - jdml.grad(lambda weight: ((x @ weight) ** 2).mean())(weight)

    jdml.jit(step, codec=int8())(weight, jnp.ones((2048, 1024)))
    assert "The weights are sharded over 'data'" in caplog.text
