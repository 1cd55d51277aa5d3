"""The host time of a call of ``jdml.jit``, and the bytes that ``codec=int8()`` sends.

    python -m benchmarks.custom_step

Host time is the processor time of the calling thread, for an MLP with many tiny arrays. All
contenders get the same step, shardings and donation. They take turns of ten calls in one process,
so that a busy machine affects all. Bytes are read from the compiled step of a wider MLP.
"""

import functools
import time
from collections.abc import Callable
from typing import Any, Literal

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import tyro
from flax import nnx
from flax.training.train_state import TrainState
from rich.console import Console
from rich.table import Table

import jdml
from benchmarks.harness.machine import console_of_tables, machine
from benchmarks.step_time.step import NUM_DEVICES, in_turns, show, stateful
from jdml.communicate.codecs import Codec, int8
from jdml.compiler.gradient_passes.auto_sharding.traffic import total_bytes
from jdml.compiler.planning.mesh import format_mesh
from jdml.sharding import collectives

ADAM, QUIET = optax.adam(1e-3), Console(quiet=True)
TINY_WIDTH = 4
CALLS_PER_TURN = 10
"""The first call of a turn finds the processor's caches filled by another contender."""
Calls = dict[str, Callable[[], jax.Array]]


def identity_kernel(key: jax.Array, shape: Any, dtype: Any = None) -> jax.Array:
    """An initializer that compiles quickly, and keeps the gradients of a deep MLP finite."""
    return jnp.asarray(np.eye(*shape), dtype)


def create_model(layers: int, width: int) -> nnx.Module:
    rngs = nnx.Rngs(0)
    linear = functools.partial(nnx.Linear, width, width, kernel_init=identity_kernel, rngs=rngs)
    return nnx.Sequential(*(x for _ in range(layers) for x in (linear(), nnx.tanh)))


def create_nnx_state(layers: int, width: int) -> tuple[nnx.Module, nnx.Optimizer]:
    model = create_model(layers, width)
    return model, nnx.Optimizer(model, ADAM, wrt=nnx.Param)


def nnx_loss(model: Any, x: jax.Array) -> jax.Array:
    return jnp.mean((model(x) - x) ** 2)


def make_nnx_step(value_and_grad: Callable[..., Any]) -> Callable[..., jax.Array]:
    def train_step(model: nnx.Module, optimizer: nnx.Optimizer, x: jax.Array) -> jax.Array:
        loss, grads = value_and_grad(nnx_loss)(model, x)
        optimizer.update(model, grads)
        return loss

    return train_step


def make_linen_step(value_and_grad: Callable[..., Any]) -> Callable[..., Any]:
    def train_step(state: TrainState, x: jax.Array) -> tuple[TrainState, jax.Array]:
        def loss_fn(params: Any) -> jax.Array:
            return jnp.mean((state.apply_fn(params, x) - x) ** 2)

        loss, grads = value_and_grad(loss_fn)(state.params)
        return state.apply_gradients(grads=grads), loss

    return train_step


def bind_state(step: Callable[..., Any], state: Any, x: jax.Array) -> Callable[[], jax.Array]:
    """A step that returns ``(state, loss)``, as a function that returns only the loss."""
    run = stateful(step, state, x)
    return lambda: run()[1]  # Waiting for each array of the state would add host time.


def split_call(objects: Any, x: jax.Array) -> Callable[[], jax.Array]:
    """Flax's functional loop, which splits the objects once and does not update them."""
    graphdef, state = nnx.split(objects)

    def train_step(state: nnx.State, x: jax.Array) -> tuple[nnx.State, jax.Array]:
        objects = nnx.merge(graphdef, state)
        loss = make_nnx_step(nnx.value_and_grad)(*objects, x)
        return nnx.state(objects), loss

    return bind_state(jax.jit(train_step, donate_argnums=0), state, x)


def nnx_calls(layers: int, x: jax.Array, mesh: jax.sharding.Mesh) -> Calls:
    """The steps for NNX objects, as functions that return the loss."""
    plain = make_nnx_step(nnx.value_and_grad)
    jitted = nnx.jit(plain, donate_argnums=(0, 1))
    step = jdml.jit(make_nnx_step(jdml.value_and_grad), mesh, donate_argnums=(0, 1), console=QUIET)
    state = step.init(lambda: create_nnx_state(layers, TINY_WIDTH), x)
    copy_state = functools.partial(jax.tree.map, jnp.copy, state)
    tree_mode = nnx.jit_partial(plain, *copy_state(), donate_argnums=0, graph=False)
    create = functools.partial(create_model, layers, TINY_WIDTH)
    trainer = jdml.Trainer(create, nnx_loss, ADAM, x, mesh=mesh, console=QUIET)
    return {
        "nnx.jit": functools.partial(jitted, *copy_state(), x),
        "nnx.cached_partial": functools.partial(nnx.cached_partial(jitted, *copy_state()), x),
        "nnx.jit_partial": functools.partial(tree_mode, x),
        "jax.jit on nnx.split": split_call(copy_state(), x),
        "jdml.jit": functools.partial(step, *state, x),
        "Trainer.step": lambda: trainer.step(x)["loss"],
    }


def linen_calls(layers: int, x: jax.Array, mesh: jax.sharding.Mesh) -> Calls:
    """The steps for a Linen ``TrainState``."""
    dense = functools.partial(nn.Dense, TINY_WIDTH, kernel_init=identity_kernel)
    model = nn.Sequential([x for _ in range(layers) for x in (dense(), nn.tanh)])

    def create() -> TrainState:
        params = model.init(jax.random.key(0), jnp.zeros(x.shape))
        return TrainState.create(apply_fn=model.apply, params=params, tx=ADAM)

    plain = make_linen_step(jax.value_and_grad)
    step = jdml.jit(make_linen_step(jdml.value_and_grad), mesh, donate_argnums=0, console=QUIET)
    state = step.init(create, x)
    steps = {"jax.jit": jax.jit(plain, donate_argnums=0), "jdml.jit": step}
    return {name: bind_state(f, jax.tree.map(jnp.copy, state), x) for name, f in steps.items()}


def time_calls(calls: Calls, rounds: int) -> dict[str, list[float]]:
    """The mean host time of a call in each turn, in seconds."""

    def take_turn(call: Callable[[], jax.Array]) -> None:
        for _ in range(CALLS_PER_TURN):
            call().block_until_ready()

    turns = {name: functools.partial(take_turn, call) for name, call in calls.items()}
    return in_turns(turns, rounds, lambda: time.thread_time() / CALLS_PER_TURN)


def compare_host_time(console: Console, layers: int, rounds: int) -> None:
    for num_devices in (1, NUM_DEVICES):
        mesh = jax.sharding.Mesh(jax.devices()[:num_devices], "data")
        x = jnp.ones((2 * NUM_DEVICES, TINY_WIDTH), device=jax.NamedSharding(mesh, jax.P("data")))
        for name, make_calls in (("NNX", nnx_calls), ("Linen", linen_calls)):
            times = time_calls(make_calls(layers, x, mesh), rounds)
            show(console, f"Host time: {name}, data={num_devices}", times)


def compare_bytes(console: Console) -> None:
    x = jax.ShapeDtypeStruct((8192, 1024), "float32")
    state = nnx.eval_shape(lambda: create_nnx_state(4, x.shape[1]))

    def count_bytes(mesh: jax.sharding.Mesh, codec: Codec | None) -> int:
        step = jdml.jit(make_nnx_step(jdml.value_and_grad), mesh, codec=codec, console=QUIET)
        listed = collectives(step.lower(*state, x).compile(), mesh)
        return total_bytes([one for one in listed if "data" in (one.axes or ())])

    table = Table("mesh", "float32", "int8", "ratio", title="MB that a device sends over data")
    for sizes in ({"data": NUM_DEVICES}, {"data": 2, "fsdp": NUM_DEVICES // 2}):
        mesh = jdml.sharding.make_mesh(sizes)
        exact, quantized = (count_bytes(mesh, codec) / 1e6 for codec in (None, int8()))
        table.add_row(
            format_mesh(mesh), *(f"{x:.3f}" for x in (exact, quantized, quantized / exact))
        )
    console.print(table)


def main(only: Literal["time", "bytes"] | None = None, layers: int = 50, rounds: int = 20) -> None:
    """Runs both comparisons.

    Args:
      only: Runs only this one.
      layers: The depth of the timed MLP. With Adam's moments, a layer has six arrays.
      rounds: The number of timed turns of each step.
    """
    jax.config.update("jax_num_cpu_devices", NUM_DEVICES)
    console = console_of_tables()
    console.print(machine("jax", "flax"))
    if only != "time":
        compare_bytes(console)
    if only != "bytes":
        compare_host_time(console, layers, rounds)


if __name__ == "__main__":
    tyro.cli(main)
