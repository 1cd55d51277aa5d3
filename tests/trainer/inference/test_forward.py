"""Evaluations, predictions and ``verify`` keep to the memory of the step, with the same results."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from rich.console import Console

import jdml
from jdml.compiler.gradient_passes.auto_sharding.traffic import total_bytes
from jdml.sharding import collectives
from jdml.sharding.programs.memory import peak_bytes
from tests.trainer.large_batch import (
    MEMORY,
    SGD,
    WEIGHTS,
    X,
    contrastive,
    forward,
    make,
    masked_mean,
    normalizing,
)

pytestmark = pytest.mark.slow


def evaluation(trainer, batch):
    return trainer.lower_evaluation(batch).compile()


@pytest.mark.parametrize(("loss_fn", "rows"), [(contrastive, 128), (masked_mean, 127)])
def test_large_batches_are_evaluated_and_predicted_in_micro_batches(loss_fn, rows):
    trainer, x = make(loss_fn, mesh={"data": 2}), X[:rows]
    assert peak_bytes(evaluation(trainer, x)) <= MEMORY
    assert trainer.evaluate(x)["loss"] == pytest.approx(float(loss_fn(WEIGHTS, x)), rel=1e-5)
    np.testing.assert_allclose(trainer.predict(x, forward), forward(WEIGHTS, x), atol=1e-6)


def test_an_evaluation_has_fused_attention_and_sends_only_weights():
    def loss_fn(weights, x):
        heads = (x @ weights[0]).reshape(2, 2048, 4, 8)
        return jnp.mean(
            (jax.nn.dot_product_attention(heads, heads, heads).reshape(x.shape) @ weights[1]) ** 2
        )

    weights, x = [np.ones((32, 32), np.float32)] * 2, np.ones((2, 2048, 32), np.float32)
    options = {"mesh": {"fsdp": 2}, "specs": jax.P(None, "fsdp"), "console": Console(quiet=True)}
    compiled = evaluation(jdml.Trainer(weights, loss_fn, SGD, x, **options), x)
    assert peak_bytes(compiled) < 0.25 * (4 * 2048**2 * 4)  # of a device's scores
    assert 0 < total_bytes(collectives(compiled)) <= 2 * weights[0].nbytes


def test_a_validation_that_cannot_fit_is_refused_before_the_run(tmp_path):
    options = {"mesh": {}, "memory": 4e5, "console": Console(quiet=True)}
    trainer = jdml.Trainer(WEIGHTS, normalizing, SGD, X[:1], **options)
    with pytest.raises(ValueError, match=r"512 examples does not fit.*would change the result"):
        trainer.fit([X[:1]], tmp_path, 10, validation=[X[:1], np.tile(X, (4, 1, 1))])
    assert (trainer.step_number, list(tmp_path.iterdir())) == (0, [])


def test_one_long_sample_is_evaluated_in_pieces():
    x, options = X.reshape(1, -1, 4), {"memory": MEMORY, "console": Console(quiet=True)}
    trainer = jdml.Trainer(WEIGHTS, masked_mean, SGD, x, mesh={}, **options)
    assert peak_bytes(evaluation(trainer, x)) <= MEMORY
    assert trainer.evaluate(x)["loss"] == pytest.approx(float(masked_mean(WEIGHTS, x)), rel=1e-5)
    assert "without which the reference does not fit" in str(trainer.verify(x))
