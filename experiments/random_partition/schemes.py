"""The ways to train the network on several devices, behind one interface."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp
import optax
from jax.sharding import Mesh
from jax.sharding import PartitionSpec as P

from experiments.hosts import mesh_of
from experiments.random_partition import network
from experiments.random_partition.config import Config
from jdml.aggregate import average_params, independent_subnets, mean_gradients
from jdml.partition.pipeline import one_f_one_b, pipeline
from jdml.sharding import bytes_per_axis, collectives, shard, to_host
from jdml.train import make_step

PyTree = Any
Devices = Sequence[Any]
Advance = Callable[[PyTree, PyTree, jax.Array], PyTree]
"""``(state, batches [local_steps, ...], key) -> state``"""


class Scheme:
    """One way to partition the network: functions to start, train and evaluate; bytes sent."""

    def __init__(
        self,
        mesh: Mesh,
        start: Callable[[PyTree], PyTree],
        advance: Advance,
        whole: Callable[[PyTree], PyTree],
        batch: int,
        sent: Callable[[PyTree, PyTree], float],
    ) -> None:
        self.mesh, self.start, self.advance, self.whole = mesh, start, advance, whole
        self.batch, self._sent = batch, sent
        self._known: float | None = None

    def sent(self, state: PyTree, batches: PyTree) -> float:
        """Bytes that a device sends per step, read from the compiled program once."""
        if self._known is None:
            self._known = self._sent(state, batches)
        return self._known


def descent(config: Config, rate: float) -> optax.GradientTransformation:
    """The same optimizer for all; without clipping, large steps on narrow subnets overflow."""
    return optax.chain(
        optax.clip_by_global_norm(config.clip), optax.sgd(rate, momentum=config.momentum)
    )


def divisions_of(config: Config, devices: Devices) -> dict[str, Callable[[float], Scheme]]:
    """``learning rate -> Scheme`` for each name."""
    found: dict[str, Callable[[float], Scheme]] = {
        # Each host trains this baseline by itself.
        "one device": lambda rate: by_tensor(config, rate, jax.local_devices()[:1]),
        "by tensor": lambda rate: by_tensor(config, rate, devices),
        "by layer": lambda rate: by_layer(config, rate, devices),
    }
    for share in config.backbones:
        name = f"at random, backbone {share:.0%}"
        found[name] = partial(at_random, config, backbone=share, devices=devices)
    return found


def loss_fn(params: PyTree, batch: PyTree, key: Any) -> Any:
    """The loss of the whole network, for ``make_step``."""
    del key
    return network.loss(params, {}, batch), {}


def by_tensor(config: Config, rate: float, devices: Devices) -> Scheme:
    """Tensor parallelism: columns of one layer, rows of the next."""
    mesh = mesh_of({"data": 1, "model": len(devices)}, devices)
    specs = network.tensor_specs(config.blocks)
    return step_by_step(config, rate, mesh, loss_fn, specs, lambda p: p, lambda p: p)


def by_layer(config: Config, rate: float, devices: Devices) -> Scheme:
    """A 1F1B pipeline with one stage per device; devices beyond the layers hold replicas of it."""
    mesh = mesh_of({"data": config.workers // config.stages, "stage": config.stages}, devices)
    pipe = pipeline(
        lambda others, batch, key: network.first_part(others["first"], batch["inputs"]),
        lambda layer, x, batch, key: network.hidden_layer(layer, x),
        lambda others, x, batch, key: (
            network.last_part(others["last"], x, batch["targets"]),
            {},
        ),
        mesh,
        num_layers=config.blocks,
        micro_batches=config.stages,
        schedule=one_f_one_b(),
    )
    names = [f"layer{i}" for i in range(config.blocks)]

    def stacked(params: PyTree) -> PyTree:
        layers = jax.tree.map(lambda *x: jnp.stack(x), *(params[name] for name in names))
        return pipe.arrange({"first": params["first"], "last": params["last"], "layers": layers})

    def unstacked(params: PyTree) -> PyTree:
        plain = pipe.restore(params)
        layers = plain.pop("layers")
        parts = {name: jax.tree.map(lambda x, i=i: x[i], layers) for i, name in enumerate(names)}
        return {"first": plain["first"], **parts, "last": plain["last"]}

    dense = {"kernel": P(), "bias": P()}
    specs = pipe.specs({"first": dense, "last": dense, "layers": dense})
    return step_by_step(config, rate, mesh, pipe, specs, stacked, unstacked)


def step_by_step(
    config: Config,
    rate: float,
    mesh: Mesh,
    loss_fn: Callable[..., Any],
    specs: PyTree,
    start: Callable[[PyTree], PyTree],
    whole: Callable[[PyTree], PyTree],
) -> Scheme:
    """A partitioning with which all devices take each step together."""
    optimizer = descent(config, rate)
    if mesh.shape["data"] > 1:
        optimizer = optax.chain(mean_gradients("data"), optimizer)
    init_state, step = make_step(
        loss_fn, optimizer, mesh, specs=specs, steps_per_call=config.local_steps
    )

    def sent(state: PyTree, batches: PyTree) -> float:
        return traffic(step.lower(state, batches).compile(), mesh) / config.local_steps

    return Scheme(
        mesh,
        lambda params: init_state(start(params), 0),
        lambda state, batches, key: step(state, batches)[0],
        lambda state: whole(to_host(step.consensus(state)[0])),
        config.batch,
        sent,
    )


def at_random(config: Config, rate: float, backbone: float, devices: Devices) -> Scheme:
    """Independent subnets with a shared backbone."""
    mesh = mesh_of({"data": config.workers}, devices)
    sizes = {f"hidden{i}": config.width for i in range(config.blocks + 1)}
    take = jax.jit(
        independent_subnets(
            lambda params, scales, batch, key: network.loss(params, scales, batch),
            descent(config, rate),
            mesh,
            network.names_of(config.blocks),
            sizes,
            backbone=backbone,
        )
    )
    key = shard(jax.random.key(0), mesh, P())

    def sent(params: PyTree, batches: PyTree) -> float:
        return traffic(take.lower(params, batches, key).compile(), mesh) / config.local_steps

    return Scheme(
        mesh,
        lambda params: shard(params, mesh, P()),
        lambda params, batches, key: take(params, batches, shard(key, mesh, P()))[0],
        to_host,
        config.batch * config.workers,
        sent,
    )


def local_sgd(config: Config, rate: float, period: int, devices: Devices) -> Scheme:
    """The baseline: each device trains the whole network, and an all-reduce ends each period."""
    mesh = mesh_of({"data": config.workers}, devices)
    optimizer = optax.chain(descent(config, rate), average_params("data", period))
    init_state, step = make_step(loss_fn, optimizer, mesh, steps_per_call=config.local_steps)

    def sent(state: PyTree, batches: PyTree) -> float:
        per_call = 0.0
        for collective in collectives(step.lower(state, batches).compile(), mesh):
            share_of_steps = 1 / period if collective.conditional else 1
            per_call += share_of_steps * sum(bytes_per_axis([collective]).values())
        return per_call / config.local_steps

    return Scheme(
        mesh,
        lambda params: init_state(params, 0),
        lambda state, batches, key: step(state, batches)[0],
        lambda state: to_host(step.consensus(state)[0]),
        config.batch * config.workers,
        sent,
    )


def period_within(config: Config, total_bytes: float) -> int:
    """The shortest period whose all-reduces send at most these bytes per device in a run.

    It divides the steps, so that a run ends with an exchange, and a run has at least one.
    """
    params = jax.eval_shape(
        lambda: network.init_params(jax.random.key(0), config.width, config.blocks)
    )
    model_bytes = sum(leaf.size * leaf.dtype.itemsize for leaf in jax.tree.leaves(params))
    round_bytes = 2 * (config.workers - 1) / config.workers * model_bytes
    for period in range(1, config.steps):
        num_rounds, remainder = divmod(config.steps, period)
        if not remainder and num_rounds * round_bytes <= total_bytes:
            return period
    return config.steps


def traffic(compiled: Any, mesh: Mesh) -> float:
    """Bytes that a device sends in one call."""
    return sum(bytes_per_axis(collectives(compiled, mesh)).values())
