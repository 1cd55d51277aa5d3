"""A worker process that computes means with jdml's collectives, for other benchmarks.

``benchmarks.links``, ``link_limit`` and ``wire_audit`` start it in a network namespace and send it
requests (see ``benchmarks.harness.crew``).
"""

import dataclasses
import statistics
import time
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
import tyro
from jax.sharding import AxisType, Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from benchmarks.communication.exchange_sockets import Ring
from benchmarks.harness.crew import serve
from benchmarks.harness.methods import NUM_MATRICES, Method, method
from benchmarks.harness.namespaces import sent_bytes
from jdml.aggregate import average_params, mean_gradients
from jdml.communicate import all_gather, all_reduce_mean, reduce_scatter_mean
from jdml.communicate.codecs import Codec
from jdml.communicate.codecs.base import Reducer
from jdml.communicate.collectives import all_to_all
from jdml.communicate.compression import split_feedback
from jdml.communicate.exchange import init_exchange
from jdml.sharding import collectives
from jdml.train import make_step

LAYER = 2 * [(576,), (576, 576), (576, 192), (576, 1536)] + [(1536, 576)]
"""The shapes of a layer's arrays in SmolLM2-135M."""

_COLLECTIVES: dict[str, Callable[..., Any]] = {
    "reduce_scatter": reduce_scatter_mean,
    "gather": all_gather,
    "all_to_all": all_to_all,
}


@dataclasses.dataclass(frozen=True)
class Job:
    """The arguments of one process."""

    coordinator: str
    num_workers: int
    worker: int
    side: int
    """Each worker has the values of four side × side matrices."""
    seed: int = 0


def values(worker: int, side: int, seed: int) -> np.ndarray:
    """The data of a worker: normally distributed values, f32 ``[4 · side²]``."""
    draw = np.random.default_rng((seed, worker))
    return draw.standard_normal(NUM_MATRICES * side * side, dtype=np.float32)


def relative_error(mean: np.ndarray, num_workers: int, side: int, seed: int) -> float:
    """``|mean - exact| / |exact|`` in f64."""
    exact = sum(values(i, side, seed).astype(np.float64) for i in range(num_workers)) / num_workers
    return float(np.linalg.norm(mean - exact) / np.linalg.norm(exact))


def workers_mesh(pattern: str, devices: Any) -> Mesh:
    """The mesh for a pattern of communication; all of its axes are axes of workers.

    For ``hierarchical`` there are two groups of workers.
    """
    devices = np.asarray(devices)
    shape, names = (devices.size,), ("data",)
    if pattern == "hierarchical":
        shape, names = (2, devices.size // 2), ("group", "member")
    return Mesh(devices.reshape(shape), names, axis_types=(AxisType.Auto,) * len(names))


class Exchange(NamedTuple):
    """Functions of one method, not yet compiled; ``x`` and all of the state have a worker dim.

    Attributes:
      init: ``x -> state``.
      round: ``(x, state, seed) -> (result, state)``.
    """

    init: Callable[..., Any]
    round: Callable[..., Any]


def exchange(this: Method, mesh: Mesh, side: int) -> Exchange:
    """The exchange of a method among the workers of a mesh.

    Reducers receive four matrices, because a vector has no low-rank approximation. All other
    methods receive a single vector with the same elements.
    """
    content, axes = this.content(), mesh.axis_names
    axis = axes[0] if len(axes) == 1 else axes
    reduces = isinstance(content, Reducer)
    shape = (NUM_MATRICES, side, side) if reduces else (-1,)
    collective = _COLLECTIVES.get(this.pattern)

    def local(x: jax.Array) -> list[jax.Array]:
        x = x[0].reshape(shape)
        return [x[i] for i in range(NUM_MATRICES)] if reduces else [x]

    def init(x: jax.Array) -> Any:
        return jax.tree.map(lambda s: s[None], init_exchange(content, local(x)))

    def one_round(x: jax.Array, state: Any, seed: jax.Array) -> tuple[jax.Array, Any]:
        held = jax.tree.map(lambda s: s[0], state)
        # The state of a reducer may be empty, but is required nevertheless.
        kept = {"residual": held} if reduces or jax.tree.leaves(state) else {}
        key = jax.random.key(seed)
        if collective is None:
            result = all_reduce_mean(local(x), axis, content, this.pattern, key=key, **kept)
        else:
            result = collective(local(x), axis, content, key=key, **kept)
        if kept:
            result, held = result
        flat = jnp.concatenate([m.reshape(-1) for m in result]) if reduces else result[0]
        return flat, jax.tree.map(lambda s: s[None], held)

    workers = P(axis)
    out = workers if this.pattern in ("reduce_scatter", "all_to_all") else P()
    return Exchange(
        jax.shard_map(init, mesh=mesh, in_specs=workers, out_specs=workers),
        jax.shard_map(
            one_round, mesh=mesh, in_specs=(workers, workers, P()), out_specs=(out, workers)
        ),
    )


class Worker:
    """Compiled methods with their states, which can run alternately."""

    def __init__(self, job: Job) -> None:
        self.job = job
        self.inputs: dict[Mesh, jax.Array] = {}
        self.rounds: dict[str, Callable[[int], object]] = {}
        mesh = workers_mesh("two_phase", jax.devices())
        self.token = self._place(np.ones((1,), np.float32), mesh)
        self.meet = jax.jit(
            jax.shard_map(
                lambda t: jax.lax.psum(jnp.sum(t), "data"),
                mesh=mesh,
                in_specs=P("data"),
                out_specs=P(),
            )
        )

    def _place(self, local: np.ndarray, mesh: Mesh) -> jax.Array:
        axes = mesh.axis_names
        sharding = NamedSharding(mesh, P(axes))
        return jax.make_array_from_process_local_data(sharding, local)

    def resize(self, side: int) -> None:
        """Forgets all methods and data; later ones have matrices of this side."""
        self.job = dataclasses.replace(self.job, side=side)
        self.inputs.clear()
        self.rounds.clear()

    def prepare(self, name: str, check: bool = True) -> dict[str, Any]:
        """Compiles a method and runs it once; with ``check``, returns the error of this mean."""
        this, job = method(name), self.job
        mesh = workers_mesh(this.pattern, jax.devices())
        if mesh not in self.inputs:
            self.inputs[mesh] = self._place(values(job.worker, job.side, job.seed)[None], mesh)
        x = self.inputs[mesh]
        init, one_round = exchange(this, mesh, job.side)
        state = jax.jit(init)(x)
        compiled = jax.jit(one_round).lower(x, state, np.int32(0)).compile()

        def once(number: int) -> jax.Array:
            nonlocal state
            result, state = jax.block_until_ready(compiled(x, state, np.int32(number)))
            return result

        self.rounds[name] = once
        result = once(0)
        if not check or this.pattern in _COLLECTIVES:  # these are not means of the whole vector
            return {"relative_error": None}
        mean = np.asarray(result.addressable_data(0), np.float64)
        return {"relative_error": relative_error(mean, job.num_workers, job.side, job.seed)}

    def prepare_step(self, name: str, num_layers: int, stacked: bool) -> dict[str, float]:
        """Compiles a step of SGD with "TRANSFORMATION CODEC", and runs it once.

        Returns the number and the bytes of the parameters' arrays, and the bytes that a step sends.
        """
        kind, _, codec = name.partition(" ")
        content, sgd = method(codec).content(), optax.sgd(0.1)
        tx = {
            "mean_gradients": optax.chain(mean_gradients("data", content), sgd),
            "average_params": optax.chain(sgd, average_params("data", every=1, codec=content)),
        }[kind]

        def loss_fn(params: list[jax.Array], batch: jax.Array, key: Any) -> tuple[jax.Array, Any]:
            return batch[0] * sum(jnp.sum(p * p) for p in params), {}

        shapes = [(num_layers, *s) for s in LAYER] if stacked else LAYER * num_layers
        params = [np.full(shape, 0.1, np.float32) for shape in shapes]
        mesh = workers_mesh("two_phase", jax.devices())
        init_state, step = make_step(loss_fn, tx, mesh)
        state = init_state(params, 0)
        compiled = step.lower(state, self.token).compile()

        def once(number: int) -> None:
            nonlocal state
            state, _ = jax.block_until_ready(compiled(state, self.token))

        self.rounds[name] = once
        once(0)
        sent = sum(c.sent_bytes for c in collectives(compiled, mesh))
        return {"leaves": len(params), "bytes": sum(p.nbytes for p in params), "sent": sent}

    def connect(self, addresses: list[str], port: int) -> None:
        """Opens the connections for :meth:`prepare_sockets`."""
        self.ring = Ring(
            addresses, port, self.job.worker, lambda: self.meet(self.token).block_until_ready()
        )

    def prepare_sockets(self, num_bytes: int) -> None:
        """Adds the method "sockets", which sends so many bytes to the next worker."""
        out, into = bytearray(num_bytes), bytearray(num_bytes)
        self.rounds["sockets"] = lambda number: self.ring.shift(out, into)

    def round(self, name: str, number: int) -> dict[str, float]:
        """Runs a method once; returns its start and end (on a shared clock) and the bytes sent."""
        return self._measured(lambda: self.rounds[name](number))

    def latency(self, rounds: int) -> float:
        """Seconds per hop, from a sum of one number, which takes 2 (K-1) hops."""
        hops = 2 * (self.job.num_workers - 1)
        seconds = []
        for _ in range(rounds):
            start = time.perf_counter()
            self.meet(self.token).block_until_ready()
            seconds.append((time.perf_counter() - start) / hops)
        return statistics.median(seconds)

    def codec_rate(self, name: str, rounds: int) -> float | None:
        """Bytes of f32 that this process encodes or decodes per second while the others do so too.

        None without a codec.
        """
        content = method(name).content()
        codec, _ = split_feedback(content)
        if not isinstance(codec, Codec):
            return None
        num_rows = self.job.num_workers
        mine = values(self.job.worker, self.job.side, self.job.seed)
        length = mine.size // num_rows // codec.granularity * codec.granularity
        rows = jnp.asarray(mine[: num_rows * length].reshape(num_rows, length))

        @jax.jit
        def there_and_back(rows: jax.Array, seed: jax.Array) -> jax.Array:
            payload = codec.encode_rows(rows, jax.random.key(seed))
            return codec.decode_rows(jax.lax.optimization_barrier(payload), length)

        there_and_back(rows, np.int32(0)).block_until_ready()
        seconds = []
        for i in range(rounds):
            self.meet(self.token).block_until_ready()
            start = time.perf_counter()
            there_and_back(rows, np.int32(i)).block_until_ready()
            seconds.append(time.perf_counter() - start)
        return 2 * rows.nbytes / statistics.median(seconds)

    def quiet(self) -> dict[str, float]:
        """A round without an exchange, to measure the bytes of the barriers around each round."""
        return self._measured(lambda: None)

    def _measured(self, once: Callable[[], object]) -> dict[str, float]:
        self.meet(self.token).block_until_ready()
        sent, start = sent_bytes(), time.perf_counter()
        once()
        end = time.perf_counter()
        self.meet(self.token).block_until_ready()  # the others have finished, so all bytes are sent
        return {"start": start, "end": end, "sent": sent_bytes() - sent}


def main(job: Job) -> None:
    """Connects to the other processes and answers requests."""
    jax.config.update("jax_platforms", "cpu")
    jax.config.update("jax_num_cpu_devices", 1)
    jax.config.update("jax_cpu_collectives_implementation", "gloo")
    # With the compilation cache, programs of several CPU processes wait for ever in their first
    # exchange.
    jax.config.update("jax_enable_compilation_cache", False)
    jax.distributed.initialize(
        job.coordinator, job.num_workers, job.worker, initialization_timeout=120
    )
    worker = Worker(job)
    questions: tuple[str, ...] = ("prepare", "round", "quiet", "latency", "codec_rate")
    questions += ("resize", "prepare_step", "connect", "prepare_sockets")
    serve({name: getattr(worker, name) for name in questions})
    jax.distributed.shutdown()


if __name__ == "__main__":
    main(tyro.cli(Job))
