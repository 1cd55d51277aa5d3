"""The warning about an axis that shards nothing."""

import numpy as np
import optax
import pytest

import jdml


def test_the_remedy_needs_no_argument_that_the_trainer_lacks():
    x = np.ones((7, 7), np.float32)
    trainer = jdml.Trainer(x, lambda w, x: (x @ w).mean(), optax.sgd(0.1), x, mesh={"model": 2})
    with pytest.warns(UserWarning, match="nothing is sharded.*Give them to 'data' or 'fsdp'"):
        trainer.step(x)


@pytest.mark.slow
@pytest.mark.parametrize(("width", "accumulate"), [(7, 2), (8, "auto")])
def test_a_planned_mesh_for_an_odd_batch_gets_no_advice(width, accumulate, capsys):
    x = np.arange(14 * width, dtype=np.float32).reshape(14, width) / 100
    w = np.eye(width, dtype=np.float32)
    trainer = jdml.Trainer(
        w, lambda w, x: ((x @ w) ** 2).mean(), optax.sgd(0.1), x, accumulate=accumulate
    )
    assert trainer.step(x)["loss"] == pytest.approx((x**2).mean(), rel=1e-5)  # float32 sums
    assert "sample_dims" not in capsys.readouterr().out
