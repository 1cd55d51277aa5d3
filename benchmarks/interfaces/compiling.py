"""Tracing, planning and compiling, and the steps of the methods whose compilation is timed."""

import contextlib
import functools
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest import mock

import jax
import numpy as np
import optax
from flax import nnx

import jdml
from benchmarks.interfaces import calls
from benchmarks.interfaces.comparison import (
    NUM_DEVICES,
    QUIET,
    Comparison,
    Pair,
    make_mesh,
    repeated,
)
from benchmarks.start.model import Decoder, loss_fn
from benchmarks.step_time.custom_step import create_model, nnx_loss
from jdml.aggregate import average_params, consensus_admm
from jdml.communicate import all_reduce_mean
from jdml.communicate.codecs import int8

ADAM = optax.adam(1e-3)
ADMM = consensus_admm(ADAM, "data", every=4)
LOCAL_SGD = optax.chain(ADAM, average_params("data", 4))
ROWS = np.ones((32, 64), np.float32)
TOKENS = np.ones((8, 33), np.int32)


def make_means(num_arrays: int) -> tuple[Any, Any, list[jax.Array]]:
    """Returns the int8 mean, the exact mean, and arrays of seven shapes."""
    mesh = make_mesh("data", NUM_DEVICES)
    arrays = [np.ones((NUM_DEVICES, 64 + 33 * (n % 7)), np.float32) for n in range(num_arrays)]
    on_devices = jax.shard_map(mesh=mesh, in_specs=jax.P("data"), out_specs=jax.P())
    quantized = jax.jit(on_devices(lambda tree: all_reduce_mean(tree, "data", int8())))
    exact = jax.jit(on_devices(lambda tree: jax.lax.pmean(tree, "data")))
    return quantized, exact, jax.device_put(arrays, jax.NamedSharding(mesh, jax.P("data")))


def compile_int8(num_arrays: int, folder: Path) -> Pair:
    quantized, exact, arrays = make_means(num_arrays)
    return Pair(lambda: quantized.lower(arrays).compile(), lambda: exact.lower(arrays).compile())


def run_int8(num_arrays: int, folder: Path) -> Pair:
    quantized, exact, arrays = make_means(num_arrays)
    return Pair(repeated(lambda: quantized(arrays)), repeated(lambda: exact(arrays)))


def make_trainer(optimizer: optax.GradientTransformation, num_arrays: int) -> jdml.Trainer:
    create = functools.partial(create_model, num_arrays // 2, ROWS.shape[1])
    mesh = make_mesh("data", NUM_DEVICES)
    return jdml.Trainer(create, nnx_loss, optimizer, ROWS, mesh=mesh, console=QUIET)


def compile_method(method: optax.GradientTransformation, num_arrays: int, folder: Path) -> Pair:
    return Pair(
        lambda: make_trainer(method, num_arrays).lower().compile(),
        lambda: make_trainer(ADAM, num_arrays).lower().compile(),
    )


def run_admm(num_arrays: int, folder: Path) -> Pair:
    ours = make_trainer(ADMM, num_arrays)
    peer = make_trainer(ADAM, num_arrays)
    return Pair(repeated(lambda: ours.step(ROWS)), repeated(lambda: peer.step(ROWS)))


def create_state(depth: int) -> tuple[Decoder, nnx.Optimizer]:
    model = Decoder(128, depth)
    return model, nnx.Optimizer(model, ADAM, wrt=nnx.Param)


def make_step(value_and_grad: Callable[..., Any]) -> Callable[..., jax.Array]:
    def train_step(model: Decoder, optimizer: nnx.Optimizer, tokens: jax.Array) -> jax.Array:
        loss, gradients = value_and_grad(loss_fn)(model, tokens)
        optimizer.update(model, gradients)
        return loss

    return train_step


def make_our_step() -> Any:
    mesh = make_mesh("fsdp", NUM_DEVICES)
    return jdml.jit(make_step(jdml.value_and_grad), mesh, donate_argnums=(0, 1), console=QUIET)


def lower_plain_step(state: tuple[Decoder, nnx.Optimizer]) -> Any:
    return nnx.jit(make_step(nnx.value_and_grad), donate_argnums=(0, 1)).lower(*state, TOKENS)


class ReachedXla(BaseException):
    """Ends the planning, which would take any ``Exception`` for a failed compilation."""


def before_xla(depth: int, folder: Path) -> Pair:
    """The planner compiles the step to read its memory, so it is stopped at that point."""
    state = nnx.eval_shape(lambda: create_state(depth))

    def lower_and_stop(lower: Callable[[], Any], *args: Any, **kwargs: Any) -> None:
        lower()
        raise ReachedXla

    def ours() -> None:
        stop = mock.patch("jdml.compiler.planning.loop.measure.compile_for_mesh", lower_and_stop)
        with stop, contextlib.suppress(ReachedXla):
            make_our_step().lower(*state, TOKENS)

    return Pair(ours, lambda: lower_plain_step(state))


def explain(depth: int, folder: Path) -> Pair:
    state = nnx.eval_shape(lambda: create_state(depth))
    return Pair(
        lambda: str(make_our_step().explain(*state, TOKENS)),
        lambda: lower_plain_step(state).compile(),
    )


def verify(depth: int, folder: Path) -> Pair:
    state = create_state(depth)
    return Pair(
        lambda: bool(make_our_step().verify(*state, TOKENS)),
        lambda: lower_plain_step(state).compile(),
    )


def evaluate_new_shape(num_columns: int, folder: Path) -> Pair:
    batch = calls.make_columns(num_columns)
    trainer = calls.make_column_trainer(batch, make_mesh("data", 1))
    trainer.evaluate([batch])
    weights = np.ones(num_columns, np.float32)
    plain = jax.jit(calls.loss_of_columns)

    def make_longer(function: Callable[[calls.Batch], Any]) -> Callable[[], Any]:
        """Each call gets a batch that is twice as long as the last."""
        factors = (2**n for n in range(1, 10))
        return lambda: function(jax.tree.map(functools.partial(np.tile, reps=next(factors)), batch))

    return Pair(
        make_longer(lambda longer: trainer.evaluate([longer])),
        make_longer(lambda longer: plain(weights, longer)),
    )


_admm = functools.partial(compile_method, ADMM)
_local_sgd = functools.partial(compile_method, LOCAL_SGD)
_COMPILING = "compiling `nnx.jit`"

COMPARISONS = [
    Comparison("int8/compile", "`pmean`", compile_int8, (20, 500), "arrays", compiles=True),
    Comparison("int8/run", "`pmean`", run_int8, (20, 200), "arrays"),
    Comparison("admm/compile", "Adam", _admm, (4, 100), "arrays", compiles=True),
    Comparison("admm/step", "Adam", run_admm, (4, 40), "arrays"),
    Comparison("local-sgd/compile", "Adam", _local_sgd, (4, 100), "arrays", compiles=True),
    Comparison("jit/before-xla", "`nnx.jit`", before_xla, (2, 24), "layers", compiles=True),
    Comparison("jit/explain", _COMPILING, explain, (1, 4), "layers", compiles=True),
    Comparison("jit/verify", _COMPILING, verify, (1, 3), "layers", compiles=True),
    Comparison("trainer/new-shape", "`jax.jit`", evaluate_new_shape, (2, 40), "arrays per batch"),
]
