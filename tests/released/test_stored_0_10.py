"""A private custom loop of jdml 0.10 (a5412531) resumes with its spent budget.

That release took 8 of 12 steps of ``make_private_step``, and saved them with a ``Checkpointer``.
"""

import shutil
from pathlib import Path

import jax
import numpy as np
import optax
import pytest

from jdml.aggregate import mean_gradients
from jdml.sharding import make_mesh
from jdml.train import Checkpointer, PoissonSampler, make_step

STORED = Path(__file__).with_name("stored") / "0.10"


def make_private_step(sampler):
    def loss_fn(w, x, key):
        return ((x @ w - 1) ** 2).mean(), {}

    privacy = sampler.privacy(epsilon=1, delta=1e-5, num_steps=12)
    mesh = make_mesh({"data": 1}, devices=jax.devices()[:1])
    optimizer = optax.chain(mean_gradients("data"), optax.sgd(0.1))
    return make_step(loss_fn, optimizer, mesh, privacy=privacy)


@pytest.mark.slow
@pytest.mark.never_sampled
@pytest.mark.parametrize(("read_only", "steps_left"), [(False, 4), (True, 12)])
def test_the_steps_of_a_loop_count_if_it_continues_in_its_folder(tmp_path, read_only, steps_left):
    folder = shutil.copytree(STORED / "private_loop", tmp_path / "run")
    sampler = PoissonSampler(np.ones((1000, 4), np.float32), 50)
    init, step = make_private_step(sampler)
    with Checkpointer(folder, read_only=read_only) as checkpointer:
        state, _, number = checkpointer.restore(init(np.zeros(4, np.float32)))
    assert number == 8
    for _ in range(steps_left):
        state, _ = step(state, next(sampler))
    with pytest.raises(ValueError, match="is spent after 12 steps"):
        step(state, next(sampler))
