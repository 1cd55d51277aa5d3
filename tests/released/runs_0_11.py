"""The programs that wrote the samples in ``stored/0.11`` with release 0.11.

In a checkout of that release, ``python -m tests.released.runs_0_11 FOLDER`` writes them.

================  ====================================================================
sample            content
================  ====================================================================
``frozen``        the Trainer after 7 of 15 steps: ``frozen_sketches``, ``objectives``,
                  a position with ``last``, ``mode`` in ``best/``, and a table as a metric
``adapters``      LoRA factors with the sketches of their base, ``jdml.base.1``
``private_loop``  a private custom loop after 8 of 12 steps, with ``.privacy/``
``tuned``         ``jdml finetune`` after 3 of 6 steps: command rules 5, text shards 5
================  ====================================================================
"""

import sys
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax

import jdml
from jdml.aggregate import mean_gradients
from jdml.models import save_adapters
from jdml.sharding import make_mesh
from jdml.train import Checkpointer, PoissonSampler, make_step
from tests.released import trainer_runs_0_5
from tests.released.runs_0_8 import QUIET
from tests.released.trainer_runs import write
from tests.released.trainer_runs_0_6 import (
    ADAMW,
    BATCHES,
    NUM_STEPS,
    STOPPED_AT,
    init_params,
    mlp_loss,
    remove_machine_details,
)

INITIAL_WEIGHTS = np.zeros(4, np.float32)


def loss_with_metrics(params, x):
    loss = mlp_loss(params, x)
    return loss, {"score": -loss, "table": jnp.full((40, 40), loss)}


def fit(name, folder, **options):
    trainer = jdml.Trainer(
        init_params,
        loss_with_metrics,
        ADAMW,
        BATCHES[0],
        mesh={"data": 2},
        frozen="up",
        console=QUIET,
    )
    options |= {"validation": BATCHES[:1], "eval_every": 3, "best": "val_score", "best_mode": "max"}
    return trainer, trainer.fit(BATCHES, folder, NUM_STEPS, **options)


def make_private_step():
    """Returns a sampler, and a step with a budget of 12 steps."""

    def loss_fn(w, x, key):
        return ((x @ w - 1) ** 2).mean(), {}

    sampler = PoissonSampler(np.ones((1000, 4), np.float32), 50)
    privacy = sampler.privacy(epsilon=1, delta=1e-5, num_steps=12)
    mesh = make_mesh({"data": 1}, devices=jax.devices()[:1])
    optimizer = optax.chain(mean_gradients("data"), optax.sgd(0.1))
    return sampler, make_step(loss_fn, optimizer, mesh, privacy=privacy)


def write_private_loop(folder):
    sampler, (init, step) = make_private_step()
    state = init(INITIAL_WEIGHTS)
    with Checkpointer(folder) as checkpointer:
        for _ in range(8):
            state, _ = step(state, next(sampler))
        checkpointer.save(8, state)


if __name__ == "__main__":
    jax.config.update("jax_num_cpu_devices", 2)
    destination = Path(sys.argv[1]).absolute()
    write(destination, ["frozen"], fit, STOPPED_AT)
    trainer_runs_0_5.write_command(destination)
    save_adapters(trainer_runs_0_5.adapted(), destination / "adapters")
    write_private_loop(destination / "private_loop")
    remove_machine_details(destination)
