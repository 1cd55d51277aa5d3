"""Gossip (decentralized SGD): every worker averages its model with those of its neighbors."""

import functools
from collections.abc import Callable
from typing import Any, Literal, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jdml._checks import check_choice
from jdml._typing import PyTree
from jdml.aggregate.description import MethodDescription, described
from jdml.aggregate.rounds import align_rounds
from jdml.aggregate.transformation import if_due, transformation, updates_to
from jdml.communicate import Wire, mark_varying, note_new_params, on_shards
from jdml.communicate.branch import first_branch
from jdml.communicate.codecs import Codec
from jdml.communicate.codecs.names import format_codec
from jdml.communicate.collectives.all_reduce import Axis
from jdml.communicate.frequency import Every, check_every, is_due, period_of
from jdml.communicate.topology import Graph, mix
from jdml.communicate.topology.mix import round_taken
from jdml.sharding.user_mesh.methods import accepts_user_axis

GraphOf = Graph | Callable[[int], Graph]
"""A graph, or a function from the number of workers to a graph: ``ring(8)``, or ``ring``."""


class GossipState(NamedTuple):
    """State of :func:`gossip`.

    Attributes:
      steps: int32, local steps taken.
      last: int32, the value of ``steps`` at the last round.
      rounds: int32, number of rounds so far.
      metrics: Whether the workers averaged their models in the last step, unless they do so in
        every step; and the round of the graph, if the graph changes.
    """

    steps: jax.Array
    last: jax.Array
    rounds: jax.Array
    metrics: dict[str, jax.Array]


@accepts_user_axis
def gossip(
    axis: Axis,
    graph: GraphOf,
    every: Every = 1,
    order: Literal["combine_then_adapt", "adapt_then_combine"] = "combine_then_adapt",
    codec: Codec | None = None,
) -> optax.GradientTransformationExtraArgs:
    """Mixes the models over a graph; last in the Optax chain.

    W is the graph's mixing matrix and u the optimizer's update. There are two orders:

    - Combine then adapt (D-PSGD): ``x_i <- sum_j W_ij x_j + u_i``. The exchange does not depend on
      the gradients, so it can overlap with their computation.
    - Adapt then combine: ``x_i <- sum_j W_ij (x_j + u_j)``. The workers' models are slightly closer
      to each other, but the exchange must wait for the gradients.

    With both orders the mean of all models moves by the mean of the updates, as it does in
    all-to-all averaging.

    Examples:
      ``tx`` can be the optimizer of ``jdml.Trainer``. This example uses ``make_step`` directly:

      >>> import jax, jax.numpy as jnp, optax
      >>> from jdml.aggregate import gossip
      >>> from jdml.communicate.topology import ring
      >>> from jdml.sharding import make_mesh
      >>> from jdml.train import make_step
      >>> jax.config.update("jax_num_cpu_devices", 8)  # simulated devices
      >>> def loss_fn(w, x, key):
      ...     return jnp.mean((w - x) ** 2) / 2, {}
      >>> tx = optax.chain(optax.sgd(1.0), gossip("data", ring, order="adapt_then_combine"))
      >>> init_state, step = make_step(loss_fn, tx, make_mesh({"data": 8}))
      >>> state, x = init_state(jnp.zeros(())), jnp.arange(8.0)  # worker k has the sample k
      >>> state, metrics = step(state, x)
      >>> print(state.params.round(1))  # the mean of each model and its two neighbors
      [2.7 1.  2.  3.  4.  5.  6.  4.3]

    Args:
      axis: The worker axis. ``update`` runs inside a ``shard_map`` in which it is manual.
      graph: ``ring(8)``, or ``ring`` to use the number of workers on the axis. The mixing matrix
        must be doubly stochastic; for other directed graphs see :func:`jdml.aggregate.push_sum`.
        The graph may change from round to round (``one_peer_exponential``, ``random_pairs``).
      every: Number of steps per round.
      order: One of the two orders above.
      codec: ``None`` for exact values, or a quantizer. Quantization preserves the mean of the
        models, but their differences do not fall below the quantization error. Sparse codecs are
        not supported: use :func:`jdml.aggregate.choco`.

    Bytes each worker sends per round: one payload for each neighbor, see
    :func:`jdml.communicate.topology.mix`.

    State kept: one model per worker; counters.

    Raises:
      ValueError: an argument is invalid. During tracing: the graph is for another number of
        workers.

    Reference: Lian et al., "Can Decentralized Algorithms Outperform Centralized Algorithms?"
    (D-PSGD), NeurIPS 2017; Cattivelli & Sayed 2010 (the two orders); Boyd et al. 2006 (random
    pairs).
    """
    check_every("gossip", every)
    check_choice("gossip", "order", order, ("combine_then_adapt", "adapt_then_combine"))
    check_graph("gossip", graph)
    check_keeps_elements("gossip", codec)

    def init(params: PyTree) -> GossipState:
        del params
        zero = jnp.zeros((), jnp.int32)
        metrics = round_taken(graph_for("gossip", graph, axis, doubly=True), zero)
        return GossipState(
            zero, zero, zero, metrics | ({} if every == 1 else first_branch("gossip"))
        )

    def update(
        updates: PyTree, state: GossipState, params: PyTree, wire: Wire, **_: Any
    ) -> tuple[PyTree, GossipState]:
        mixing_graph = graph_for("gossip", graph, axis, doubly=True)
        adapted = optax.apply_updates(params, updates)

        def exchange() -> tuple[PyTree, PyTree]:
            """Returns the updates that lead to the mixed parameters, and those parameters."""
            if order == "adapt_then_combine":
                mixed = mix_shards(adapted, axis, mixing_graph, state.rounds, codec, wire)
            else:
                mixed = mix_shards(params, axis, mixing_graph, state.rounds, codec, wire)
                # ``adapted - params`` is used instead of the updates, to save a copy of them.
                mixed = jax.tree.map(lambda y, m, x: y + (m - x), adapted, mixed, params)
            return updates_to(mixed, params, updates), mixed

        steps: jax.Array = optax.safe_increment(state.steps)
        due = is_due(every, steps, state.last)
        (new_updates, mixed), metrics = if_due("gossip", every, due, exchange, (updates, adapted))
        note_new_params(wire, new_updates, mixed)
        last = jnp.where(due, steps, state.last)
        rounds = state.rounds + due.astype(jnp.int32)
        return new_updates, GossipState(
            steps, last, rounds, round_taken(mixing_graph, state.rounds) | metrics
        )

    settings = {"graph": graph, "every": every, "order": order, "codec": codec}
    description = MethodDescription(
        "gossip",
        "weights",
        period=period_of(every),
        settings=settings,
        convert=functools.partial(align_rounds, every),
    )
    return described(transformation("gossip", axis, init, update, needs_params=True), description)


def mix_shards(
    tree: PyTree, axis: Axis, graph: Graph, number: jax.Array, codec: Codec | None, wire: Wire
) -> PyTree:
    """Applies :func:`jdml.communicate.topology.mix` for round ``number`` to the local shards."""

    def on_shard(x: PyTree, number: jax.Array, key: jax.Array | None) -> tuple[PyTree]:
        return (mix(x, axis, graph, number, codec, key),)

    return on_shards(on_shard, wire, (mark_varying(tree, axis),), (number, wire.key))[0]


def consensus_distance(tree: PyTree, axis: Axis | None = None) -> jax.Array:
    """Distance between the workers' models: ``sqrt(mean_k |x_k - mean_j x_j|^2)``, an f32 scalar.

    Args:
      tree: Parameters with a leading worker dim (``state.params`` outside a step). With ``axis``,
        the parameters of one worker inside a ``shard_map``; this takes an exact all-reduce.
      axis: The worker axis, inside a ``shard_map``.
    """
    total = jnp.zeros((), jnp.float32)
    for x in jax.tree.leaves(tree):
        x = x.astype(jnp.float32)
        if axis is None:
            squares = jnp.square(x - jnp.mean(x, axis=0, keepdims=True))
            total += jnp.sum(squares) / x.shape[0]
        else:
            total += jax.lax.pmean(jnp.sum(jnp.square(x - jax.lax.pmean(x, axis))), axis)
    return jnp.sqrt(total)


def check_graph(name: str, graph: GraphOf) -> None:
    """Raises ``ValueError`` unless ``graph`` is a graph or a function that returns one."""
    if not (isinstance(graph, Graph) or callable(graph)):
        raise ValueError(
            f"{name}: graph={graph!r}; expected a graph such as ring(8), or a function of the "
            "number of workers such as ring."
        )


def graph_for(name: str, graph: GraphOf, axis: Axis, *, doubly: bool) -> Graph:
    """Returns the graph for the workers on ``axis``.

    Raises:
      ValueError: the graph has another size, or ``doubly`` is set and it is not doubly stochastic.
    """
    num_workers = int(jax.lax.axis_size(axis))
    built = graph if isinstance(graph, Graph) else graph(num_workers)
    if not isinstance(built, Graph) or built.num_workers != num_workers:
        raise ValueError(
            f"{name}: {built} does not fit axis {axis!r} of {num_workers} workers. Make it for "
            f"{num_workers}, or pass the factory itself, such as graph=ring."
        )
    if doubly and not built.doubly_stochastic:
        raise ValueError(
            f"{name}: {built} is only column-stochastic, so mixing does not converge to the mean. "
            "Use push_sum, or a graph with doubly stochastic weights."
        )
    return built


def check_keeps_elements(name: str, codec: Codec | None) -> None:
    """Raises if ``codec`` is sparse: it would set elements of the averaged models to 0."""
    if codec is None:
        return
    if not isinstance(codec, Codec):
        raise ValueError(
            f"{name}: codec={format_codec(codec)}; expected None or a quantizer such as int8(). "
            "For error feedback between neighbors, use choco(...)."
        )
    if codec.is_sparse:
        raise ValueError(
            f"{name}: {format_codec(codec)} does not send all elements, so the workers would "
            "never agree on the others. Use choco(...), which sends compressed differences with "
            "error feedback."
        )
