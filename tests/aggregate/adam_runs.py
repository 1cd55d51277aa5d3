"""Trains a small problem on four workers with a compressed Adam."""

import functools

import jax
import numpy as np

from jdml.sharding import make_mesh
from jdml.train import make_step
from tests.train.problems import make_batch, pytree_problem

K = 4


def program(tx, shape=None):
    shape = {"data": K} if shape is None else shape
    num_devices = int(np.prod(list(shape.values())))
    mesh = make_mesh(shape, devices=jax.devices()[:num_devices])
    problem = pytree_problem(mesh)
    init, step = make_step(problem.loss_fn, tx, mesh, specs=problem.specs)
    return mesh, problem, init, step


compiled_once = functools.cache(program)


def train(tx, num_steps):
    _, problem, init, step = compiled_once(tx)
    state = init(problem.params, 0)
    for i in range(num_steps):
        state, metrics = step(state, make_batch(i))
    return state, metrics
