"""CHOCO: gossip with compressed model differences, which converges with any codec."""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jdml._checks import check_number
from jdml._typing import PyTree
from jdml.aggregate.description import MethodDescription, Resume, described
from jdml.aggregate.gossip import GraphOf, check_graph, graph_for
from jdml.aggregate.transformation import transformation, updates_to
from jdml.communicate import Wire, mark_varying, note_new_params, on_shards
from jdml.communicate.codecs import Codec
from jdml.communicate.codecs.names import format_codec
from jdml.communicate.collectives.all_reduce import Axis
from jdml.communicate.topology import Graph, neighbour_sum
from jdml.sharding.user_mesh.methods import accepts_user_axis


class ChocoState(NamedTuple):
    """State of :func:`choco`, per worker, f32.

    Attributes:
      public: ``xhat_i``, the copy of this worker's model that its neighbors have.
      pull: ``sum_j W_ij (xhat_j - xhat_i)``, the weighted difference to the neighbors' copies. It
        decreases as the models converge, and so do its rounding errors. Storing
        ``sum_j W_ij xhat_j`` instead led to a drift of 3e-4 within 800 rounds.
    """

    public: PyTree
    pull: PyTree


@accepts_user_axis
def choco(
    axis: Axis, graph: GraphOf, codec: Codec | None, gamma: float
) -> optax.GradientTransformationExtraArgs:
    """Averages models with neighbors through compressed differences; last in the Optax chain.

    In each step, worker i:

    1. adds the optimizer's update: ``x_i <- x_i + u_i``;
    2. sends ``q_i = C(x_i - xhat_i)`` to its neighbors, where xhat_i is their copy of its model;
    3. updates the copies: ``xhat_j <- xhat_j + q_j``;
    4. moves towards its neighbors: ``x_i <- x_i + gamma sum_j W_ij (xhat_j - xhat_i)``.

    As the models converge, the differences and their compression errors decrease. A worker stores
    one weighted sum instead of a copy of each neighbor's model.

    Args:
      axis: The worker axis. ``update`` runs inside a ``shard_map`` in which it is manual.
      graph: An undirected graph that is the same in every round: ``ring(8)``, or ``ring``.
      codec: Any codec, including biased ones such as ``top_k(0.01)``. ``None`` sends exact
        differences.
      gamma: Step size of the mixing, in (0, 1]; coarser codecs need a smaller one. With ``None`` as
        codec and 1 this equals ``gossip(..., order="adapt_then_combine")``.

    Bytes each worker sends: one payload for each neighbor, see
    :func:`jdml.communicate.topology.mix`.

    State kept: the workers' own models, and two more f32 copies per worker.

    Raises:
      ValueError: ``gamma`` is out of range, or ``codec`` or ``graph`` is invalid. During tracing:
        the graph is for another number of workers, or changes from round to round.

    Reference: Koloskova, Stich & Jaggi, "Decentralized Stochastic Optimization and Gossip
    Algorithms with Compressed Communication", ICML 2019, algorithms 2 and 6.
    """
    check_number("choco", "gamma", gamma, above=0, most=1)
    if not (codec is None or isinstance(codec, Codec)):
        raise ValueError(
            f"choco: codec={format_codec(codec)}; expected None or a codec without "
            "error_feedback, such as top_k(0.01), because choco itself feeds back the "
            "compression error."
        )
    check_graph("choco", graph)

    def init(params: PyTree) -> ChocoState:
        # All workers start from the same parameters, so the copies are exact at first.
        known = jax.tree.map(lambda p: jnp.array(p, jnp.float32), params)
        return ChocoState(known, jax.tree.map(jnp.zeros_like, known))

    def update(
        updates: PyTree, state: ChocoState, params: PyTree, wire: Wire, **_: Any
    ) -> tuple[PyTree, ChocoState]:
        mixing_graph = _graph(graph, axis)
        moved = optax.apply_updates(params, updates)

        def exchange(
            x: PyTree, public: PyTree, pull: PyTree, key: jax.Array | None
        ) -> tuple[PyTree, PyTree, PyTree]:
            difference = jax.tree.map(lambda x, p: x.astype(jnp.float32) - p, x, public)
            received, sent = neighbour_sum(difference, axis, mixing_graph, codec=codec, key=key)
            self_weight = jnp.asarray(mixing_graph.weights.diagonal(), jnp.float32)[
                jax.lax.axis_index(axis)
            ]
            # ``sent`` is q_i, and ``received`` is sum_j W_ij q_j over the neighbors, whose weights
            # sum to 1 - W_ii. So ``pull`` grows by sum_j W_ij (q_j - q_i).
            public = jax.tree.map(jnp.add, public, sent)
            pull = jax.tree.map(
                lambda p, r, s: p + (r - (1 - self_weight) * s), pull, received, sent
            )
            # The barrier makes XLA compute ``pull`` once instead of again in the next line.
            pull = jax.tree.map(jax.lax.optimization_barrier, pull)
            mixed = jax.tree.map(lambda x, p: (x + gamma * p).astype(x.dtype), x, pull)
            return mixed, public, pull

        trees = mark_varying((moved, state.public, state.pull), axis)
        mixed, public, pull = on_shards(exchange, wire, trees, (wire.key,), num_outputs=3)
        moves = updates_to(mixed, params, updates)
        note_new_params(wire, moves, mixed)
        return moves, ChocoState(public, pull)

    def convert(state: ChocoState, resume: Resume) -> ChocoState:
        """Recomputes ``pull`` for a new graph; it would otherwise keep the old mixing weights."""
        if "graph" not in resume.changed_settings:
            return state
        mixing_graph = graph if isinstance(graph, Graph) else graph(resume.num_workers)
        weights = jnp.asarray(mixing_graph.weights - np.eye(mixing_graph.num_workers), jnp.float32)

        def pull(public: jax.Array) -> jax.Array:
            # The rows of the weights sum to 0, so the mean would only add rounding errors.
            return jnp.tensordot(weights, public - public.mean(0), 1, precision="highest")

        return state._replace(pull=jax.tree.map(pull, state.public))

    settings = {"graph": graph, "codec": codec, "gamma": gamma}
    description = MethodDescription("choco", "weights", settings=settings, convert=convert)
    return described(transformation("choco", axis, init, update, needs_params=True), description)


def _graph(graph: GraphOf, axis: Axis) -> Graph:
    """Returns the graph for the workers on ``axis``, and checks that it is fixed over time."""
    built = graph_for("choco", graph, axis, doubly=True)
    if built.period > 1:
        raise ValueError(
            f"choco: {built} changes from round to round, which choco does not support, because it "
            "stores one weighted sum of the neighbors' models. Use a fixed graph, such as ring or "
            "exponential."
        )
    return built
