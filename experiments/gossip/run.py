"""Gossip over six graphs: how fast workers reach consensus, and the effect on training.

python experiments/gossip/run.py --help
"""

import math
import runpy
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

if __name__ == "__main__":
    runpy.run_path(str(Path(__file__).parents[1] / "start.py"), {"script": __file__}, "__main__")

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import nnx
from jax.sharding import Mesh
from jax.sharding import PartitionSpec as P
from rich.table import Table

from experiments.digits import divide, read_digits
from experiments.gossip import report
from experiments.gossip.config import Config
from experiments.hosts import make_worker_mesh
from experiments.progress import track
from experiments.results import make_console, show, write_results, write_rows
from experiments.trainings import Progress, Trainings, open_trainings
from jdml.aggregate import (
    average_params,
    choco,
    consensus_distance,
    gossip,
    mean_gradients,
    push_sum,
)
from jdml.communicate.codecs import int8, top_k
from jdml.communicate.topology import (
    Graph,
    complete,
    exponential,
    from_edges,
    mix,
    one_peer_exponential,
    random_pairs,
    ring,
    torus,
)
from jdml.models import ConvNet
from jdml.sharding import collectives, shard, to_host
from jdml.train import make_step

Row = dict[str, Any]

ALL_REDUCE = "all-reduce"
CHOCO = "CHOCO on the ring"
ONE_PEER_EVERY = 2
"""With rounds of this length, local SGD sends no more than gossip with one peer per step."""


class Method(NamedTuple):
    """A method for training.

    Attributes:
      tx: Its Optax chain.
      period: The number of graphs that it uses in turn.
      every: Steps from one exchange to the next.
    """

    tx: optax.GradientTransformation
    period: int = 1
    every: int = 1


def main(config: Config) -> None:
    """Runs averaging, averaging with compression, and training; writes tables and pictures."""
    mesh = make_worker_mesh(config.workers)
    graphs = graphs_of(config)
    console = make_console()
    console.print(f"Gossip among {config.workers} workers: averaging vectors, then training")
    with open_trainings(config, console, selectors=["graphs", "seeds"]) as trainings:
        rows, tables = measure_all(config, graphs, mesh, trainings)
    files = {
        "metrics.jsonl": partial(write_rows, rows),
        "averaging.png": partial(report.plot_averaging, rows),
        "training.png": partial(report.plot_training, rows),
    }
    write_results(config.out, tables, files, console)


def measure_all(
    config: Config, graphs: dict[str, Graph], mesh: Mesh, trainings: Trainings
) -> tuple[list[Row], list[Table]]:
    """Runs all three parts; prints each table when its part has finished."""
    c = config.averaging
    rows: list[Row] = []
    tables: list[Table] = []
    console = trainings.console

    def run(part: str, name: str, training: Callable[[Progress], Iterator[Row]], seed: int) -> None:
        # The first seed determines the vectors and the random pairs.
        for row in trainings.run(f"{part}, {name}, seeds {config.seeds[0]} {seed}", training):
            rows.append({**row, "part": part, "name": name})

    def run_averaging(part: str, name: str, measure: Callable[[], Iterator[Row]]) -> None:
        # All rounds are one compiled program, so there is no checkpoint between them.
        run(part, name, lambda progress: measure(), config.seeds[0])

    for name in track(graphs, "averaging", console):
        tx = gossip("data", graphs[name], 1, "adapt_then_combine")
        period = graphs[name].period
        run_averaging("averaging", name, partial(average, config, tx, c.rounds, mesh, period))
    tables.append(report.averaging_table(graphs, rows))
    show(console, tables[-1])

    sparse = top_k(c.kept)
    compressed = {
        "gossip, exact": (gossip("data", ring, 1, "adapt_then_combine"), c.rounds),
        "gossip, int8": (gossip("data", ring, 1, "adapt_then_combine", int8()), c.rounds),
        "CHOCO, int8": (choco("data", ring, int8(), 1.0), c.rounds),
        f"CHOCO, top-k {c.kept:.3g}": (choco("data", ring, sparse, c.gamma), c.compressed_rounds),
    }
    console.print()
    for name in track(compressed, "averaging on the ring", console):
        run_averaging("compressed", name, partial(average, config, *compressed[name], mesh))
    run_averaging("compressed", f"mix, top-k {c.kept:.3g}", partial(plain_sparse, config, mesh))
    tables.append(report.compressed_table(config, rows))
    show(console, tables[-1])

    images, labels = read_digits()

    def run_training(title: str, methods: dict[str, Method]) -> None:
        console.print()
        for name in track(methods, title, console):
            train = make_trainer(config, methods[name], images, labels, mesh)
            for seed in config.seeds:
                run("training", name, partial(train, seed), seed)

    run_training("training", methods_of(config, graphs))
    run_training("training with local SGD", baselines_of(config, rows))
    tables.append(report.training_table(config, rows))
    show(console, tables[-1])
    return rows, tables


def graphs_of(config: Config) -> dict[str, Graph]:
    """The graphs for this number of workers."""
    n = config.workers
    makers = {
        "ring": lambda: ring(n),
        "torus": lambda: torus(config.rows, n // config.rows),
        "exponential": lambda: exponential(n),
        "one-peer exponential": lambda: one_peer_exponential(n),
        "random pairs": lambda: random_pairs(n, config.pairs, config.seeds[0]),
        "complete": lambda: complete(n),
    }
    return {name: makers[name]() for name in config.graphs}


def methods_of(config: Config, graphs: dict[str, Graph]) -> dict[str, Method]:
    """The methods for training that exchange in every step."""
    n, c = config.workers, config.training
    sgd = optax.sgd(c.learning_rate)
    # A directed ring in which every fourth worker also sends to the opposite one; its rows do not
    # sum to 1.
    edges = [(i, (i + 1) % n) for i in range(n)]
    one_way = from_edges(n, edges + [(i, (i + n // 2) % n) for i in range(0, n, 4)], directed=True)
    sparse = top_k(config.averaging.kept)
    methods = {ALL_REDUCE: Method(optax.chain(mean_gradients("data"), sgd))}
    for name, graph in graphs.items():
        mixing = gossip("data", graph, 1, "adapt_then_combine")
        methods[name] = Method(optax.chain(sgd, mixing), graph.period)
    methods["push-sum, one-way"] = Method(optax.chain(sgd, push_sum("data", one_way)))
    methods[CHOCO] = Method(optax.chain(sgd, choco("data", ring, sparse, c.gamma)))
    return methods


def baselines_of(config: Config, rows: list[Row]) -> dict[str, Method]:
    """Local SGD with the bytes of one peer per step, and with those that CHOCO sent in ``rows``.

    The second averages as often as these bytes allow, but at least once.
    """
    num_steps = config.training.steps
    sent = {name: log[-1]["bytes_sent"] for name, log in report.pick(rows, "training").items()}
    num_exchanges = max(1, num_steps * sent[CHOCO] // sent[ALL_REDUCE])
    sgd = optax.sgd(config.training.learning_rate)
    methods = {}
    for every in (ONE_PEER_EVERY, math.ceil(num_steps / num_exchanges)):
        tx = optax.chain(sgd, average_params("data", every))
        methods[f"local SGD, H={every}"] = Method(tx, every=every)
    return methods


def vectors_of(config: Config) -> np.ndarray:
    """One normal vector for each worker, f32 ``[workers, elements]``."""
    rng = np.random.default_rng(config.seeds[0])
    return rng.normal(size=(config.workers, config.averaging.elements)).astype(np.float32)


def average(
    config: Config,
    mixing: optax.GradientTransformation,
    num_rounds: int,
    mesh: Mesh,
    period: int = 1,
) -> Iterator[Row]:
    """One row per round of a linear consensus problem, from round 0 (before the first)."""
    vectors = vectors_of(config)
    # The first gradient moves each worker to its vector. Later gradients are zero, so workers only
    # mix.
    init_state, step = make_step(
        lambda params, batch, key: (-jnp.sum(batch * params), {}),
        optax.chain(optax.sgd(1.0), mixing),
        mesh,
    )
    state = init_state(jnp.zeros(config.averaging.elements), config.seeds[0])
    scales = jnp.zeros(num_rounds).at[0].set(1.0)

    @jax.jit
    def rounds(state: Any, scales: jax.Array) -> Any:
        def one(state: Any, scale: jax.Array) -> Any:
            state, _ = step(state, scale * vectors)
            return state, consensus_distance(state.params)

        return jax.lax.scan(one, state, scales)

    compiled = rounds.lower(state, scales).compile()
    sent = sent_bytes(compiled, mesh, period)
    state, distances = compiled(state, scales)
    moved = np.linalg.norm(to_host(state.params).mean(axis=0) - vectors.mean(axis=0))
    return curve(vectors, to_host(distances), sent, float(moved))


def plain_sparse(config: Config, mesh: Mesh) -> Iterator[Row]:
    """The same for a method that :func:`jdml.aggregate.gossip` rejects: mixing top-k of x."""
    c = config.averaging
    vectors, graph, codec = vectors_of(config), ring(config.workers), top_k(c.kept)

    def on_worker(x: jax.Array) -> jax.Array:
        return mix(x, "data", graph, codec=codec)

    mixing = jax.shard_map(on_worker, mesh=mesh, in_specs=P("data"), out_specs=P("data"))

    @jax.jit
    def rounds(x: jax.Array) -> Any:
        def one(x: jax.Array, _: None) -> Any:
            x = mixing(x)
            return x, consensus_distance(x)

        return jax.lax.scan(one, x, None, length=c.compressed_rounds)

    placed = shard(vectors, mesh, P("data"))
    compiled = rounds.lower(placed).compile()
    sent = sent_bytes(compiled, mesh, 1)
    x, distances = to_host(compiled(placed))
    moved = np.linalg.norm(x.mean(axis=0) - vectors.mean(axis=0))
    return curve(vectors, distances, sent, float(moved))


def curve(
    vectors: np.ndarray, distances: np.ndarray, sent: int, mean_moved: float
) -> Iterator[Row]:
    """Distances from round 0 on, and bytes."""
    first = float(consensus_distance(jnp.asarray(vectors)))
    for number, distance in enumerate([first, *distances.tolist()]):
        row = {"round": number, "distance": distance / first, "bytes_sent": number * sent}
        yield {**row, "mean_moved": mean_moved / first} if number == len(distances) else row


def sent_bytes(compiled: Any, mesh: Mesh, period: int) -> int:
    """Bytes that a device sends per round, to neighbors or to all.

    The bytes for measuring the distance are not counted. A period has branches of equal size, of
    which each round runs one.
    """
    listed = collectives(compiled, mesh)
    listed = [c for c in listed if c.kind == "collective-permute"] or listed
    always = sum(c.sent_bytes for c in listed if not c.conditional)
    return always + sum(c.sent_bytes for c in listed if c.conditional) // period


def make_trainer(
    config: Config,
    method: Method,
    images: np.ndarray,
    labels: np.ndarray,
    mesh: Mesh,
) -> Callable[[int, Progress], Iterator[Row]]:
    """``(seed, progress) ->`` test loss and accuracy of the workers' models and of their mean."""
    c = config.training
    graphdef = nnx.graphdef(nnx.eval_shape(lambda: ConvNet(c.model, rngs=nnx.Rngs(0))))

    def logits(params: Any, inputs: jax.Array) -> jax.Array:
        return nnx.merge(graphdef, params)(inputs.astype(jnp.float32) / 16)

    def loss_fn(params: Any, batch: Any, key: Any) -> Any:
        del key
        losses = optax.softmax_cross_entropy(logits(params, batch["inputs"]), batch["targets"])
        return jnp.mean(losses), {}

    init_state, step = make_step(loss_fn, method.tx, mesh, steps_per_call=c.eval_every)

    def score(params: Any, images: jax.Array, labels: jax.Array) -> tuple[jax.Array, jax.Array]:
        outputs = logits(params, images)
        losses = optax.softmax_cross_entropy_with_integer_labels(outputs, labels)
        return losses.mean(), jnp.mean(outputs.argmax(-1) == labels)

    @jax.jit
    def measure(params: Any, images: jax.Array, labels: jax.Array) -> dict[str, jax.Array]:
        own, own_right = jax.lax.map(lambda p: score(p, images, labels), params)
        mean = jax.tree.map(lambda x: x.mean(axis=0), params)
        shared, right = score(mean, images, labels)
        return {
            "distance": consensus_distance(params),
            "loss_own": own.mean(),
            "accuracy_own": own_right.mean(),
            "loss_mean": shared,
            "accuracy_mean": right,
        }

    def train(seed: int, progress: Progress) -> Iterator[Row]:
        params = nnx.to_pure_dict(nnx.state(ConvNet(c.model, rngs=nnx.Rngs(seed))))
        state, done = progress.restore(init_state(params, seed))
        one_model = jax.tree.leaves(state.params)[0].ndim == jax.tree.leaves(params)[0].ndim
        digits = divide(
            images, labels, c.alpha, seed, mesh, batch=c.batch, test_images=c.test_images
        )
        compiled = step.lower(state, digits.batches.take(c.eval_every)).compile()
        sent_per_exchange = sent_bytes(compiled, mesh, method.period)
        digits.batches.position = done

        def evaluate(state: Any, number: int) -> Row:
            trained = to_host(state.params)
            if one_model:
                trained = jax.tree.map(lambda x: x[None], trained)
            values = measure(trained, digits.test_images, digits.test_labels)
            values = {k: float(v) for k, v in values.items()}
            sent = number // method.every * sent_per_exchange
            return {"seed": seed, "step": number, "bytes_sent": sent, **values}

        if not done:
            yield evaluate(state, 0)
        for number in range(done + c.eval_every, c.steps + 1, c.eval_every):
            state, _ = compiled(state, digits.batches.take(c.eval_every))
            yield evaluate(state, number)
            progress.save_if_due(number, state)

    return train
