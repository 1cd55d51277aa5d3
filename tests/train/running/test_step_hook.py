import io

import jax.numpy as jnp
import numpy as np
import optax
import pytest
from rich.console import Console

from jdml.sharding import make_mesh
from jdml.train import MetricsLog, fit, make_step
from jdml.train.running.settings import HookResult


class Ones:
    def __next__(self):
        return np.ones(8, np.float32)


def test_a_function_between_steps_moves_and_stops_the_run():
    mesh, log = make_mesh({"data": -1}), MetricsLog(None)
    init, step = make_step(lambda w, x, key: (jnp.mean(w * x), {}), optax.sgd(0.1), mesh)

    def between(state, number, metrics, stopping):
        if metrics is None:
            return HookResult(state, 2)
        return HookResult(state, {4: 7}.get(number, number), {"seen": number}, 10, stop=number == 9)

    result = fit(
        step,
        init(jnp.ones(())),
        Ones(),
        20,
        mesh=mesh,
        log=log,
        evaluate=lambda state: {"val_loss": 1.0},
        eval_every=5,
        console=Console(file=io.StringIO()),
        between=between,
    )
    assert not result.finished
    assert [(row["step"], row["seen"]) for row in log.rows] == [(3, 3), (7, 4), (8, 8), (9, 9)]
    assert [row["step"] for row in log.rows if "val_loss" in row] == [7]
    assert log.rows[-1]["bytes_sent"] == 4 * log.rows[0]["bytes_per_step"] >= 40
    with pytest.raises(ValueError, match="must return None or a HookResult, not False"):
        fit(step, init(jnp.ones(())), Ones(), 1, mesh=mesh, between=lambda *_: False)
