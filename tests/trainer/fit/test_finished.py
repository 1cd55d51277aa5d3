"""``fit`` on a finished run returns its weights only to a script that has trained them."""

import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jdml
from jdml.aggregate import mean_gradients

pytestmark = pytest.mark.slow

X = np.ones((8, 1), np.float32)
OPTIMIZERS = {
    "constant": optax.sgd,
    "schedule": lambda rate: optax.adam(optax.cosine_decay_schedule(rate, 5)),
    "injected": lambda rate: optax.inject_hyperparams(optax.sgd)(rate),
    "masked": lambda rate: optax.adamw(0.1, weight_decay=rate, mask={"w": True}),
    "workers": lambda rate: optax.chain(mean_gradients("data"), optax.sgd(rate)),
}


def make(optimizer, target=1.0, has_metric=False, batch=X):
    targets = np.full(1, target, np.float32)

    def loss_fn(params, x):
        errors = x * params["w"] - targets
        metrics = {"error": jnp.mean(jnp.abs(errors))} if has_metric else {}
        return jnp.mean(errors**2), metrics

    return jdml.Trainer({"w": np.zeros(1, np.float32)}, loss_fn, optimizer, batch, mesh={"data": 2})


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_another_optimizer_is_refused(tmp_path, name):
    first = make(OPTIMIZERS[name](0.25)).fit([X], tmp_path, 2, plot=False)
    again = make(OPTIMIZERS[name](0.25), has_metric=True).fit([X], tmp_path, 2, plot=False)
    assert again.params["w"] == first.params["w"]
    changed = make(OPTIMIZERS[name](0.5))
    with pytest.raises(ValueError, match="finished at step 2 with another optimizer, so"):
        changed.fit([X], tmp_path, 2, plot=False)
    assert (changed.step_number, changed.model["w"]) == (0, 0)


def test_another_loss_is_refused_after_an_early_stop(tmp_path):
    options = {"validation": X, "eval_every": 1, "stop_when": lambda rows: True, "plot": False}
    for _ in range(2):
        assert make(optax.sgd(0.25)).fit([X], tmp_path, 9, **options).step == 1
    with pytest.raises(ValueError, match="finished at step 1 with another loss, so"):
        make(optax.sgd(0.25), target=2.0).fit([X], tmp_path, 9, **options)


def test_a_script_of_two_phases_can_run_again(tmp_path):
    for _ in range(2):
        make(optax.sgd(0.25)).fit([X], tmp_path, 1, plot=False)
        assert make(optax.sgd(0.1)).fit([X], tmp_path, 2, plot=False).step == 2
    # The loss's jaxpr depends on the batch size, so it proves nothing here.
    assert make(optax.sgd(0.1), batch=X[:4]).fit([X[:4]], tmp_path, 2, plot=False).step == 2
