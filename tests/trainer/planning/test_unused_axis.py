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
