"""Push-sum: gossip over directed graphs, whose mixing matrix is only column-stochastic."""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jdml._typing import PyTree
from jdml.aggregate.description import MethodDescription, described
from jdml.aggregate.gossip import GraphOf, check_graph, check_keeps_elements, graph_for, mix_shards
from jdml.aggregate.transformation import transformation, updates_to
from jdml.communicate import Wire, mark_varying, note_new_params
from jdml.communicate.buckets import widen
from jdml.communicate.codecs import Codec
from jdml.communicate.collectives.all_reduce import Axis
from jdml.communicate.topology import mix, one_peer_exponential
from jdml.communicate.topology.mix import round_taken
from jdml.sharding.user_mesh.methods import accepts_user_axis


class PushSumState(NamedTuple):
    """State of :func:`push_sum`.

    Attributes:
      rounds: int32, number of rounds so far.
      weight: f32 ``[]``, the push-sum weight, per worker; the mean over all workers is 1.
      metrics: The round of the graph in the last step, if the graph changes.
    """

    rounds: jax.Array
    weight: jax.Array
    metrics: dict[str, jax.Array]


@accepts_user_axis
def push_sum(
    axis: Axis, graph: GraphOf = one_peer_exponential, codec: Codec | None = None
) -> optax.GradientTransformationExtraArgs:
    """Stochastic gradient push; last in the Optax chain.

    ``x_i <- sum_j P_ij (x_j + u_j)``, ``w_i <- sum_j P_ij w_j`` with a column-stochastic matrix P.
    Gradients are computed at the model ``z_i = x_i / w_i``, which is also the result. The weights
    that a worker uses for sending only depend on its own receivers, so any strongly connected
    directed graph works.

    Args:
      axis: The worker axis. ``update`` runs inside a ``shard_map`` in which it is manual.
      graph: Column-stochastic, directed or not, constant or changing from round to round; the
        default sends to one worker per round, ``2^k`` positions ahead.
      codec: ``None`` for exact values, or a quantizer; see :func:`jdml.aggregate.gossip`. Weights
        are exact in any case.

    Bytes each worker sends: one payload and a weight of 4 bytes for each receiver.

    State kept: the workers' own models, and one number each.

    Raises:
      ValueError: ``codec`` or ``graph`` is invalid. During tracing: the graph is for another number
        of workers.

    Reference: Assran et al., "Stochastic Gradient Push for Distributed Deep Learning", ICML 2019;
    Kempe, Dobra & Gehrke 2003 (push-sum).
    """
    check_graph("push_sum", graph)
    check_keeps_elements("push_sum", codec)

    def init(params: PyTree) -> PushSumState:
        del params
        zero = jnp.zeros((), jnp.int32)
        metrics = round_taken(graph_for("push_sum", graph, axis, doubly=False), zero)
        return PushSumState(zero, jnp.ones((), jnp.float32), metrics)

    def update(
        updates: PyTree, state: PushSumState, params: PyTree, wire: Wire, **_: Any
    ) -> tuple[PyTree, PushSumState]:
        mixing_graph = graph_for("push_sum", graph, axis, doubly=False)
        # The parameters store z = x / w, so the formula's x + u is w z + u.
        numerator = jax.tree.map(lambda z, u: state.weight * widen(z) + u, params, updates)
        mixed = mix_shards(numerator, axis, mixing_graph, state.rounds, codec, wire)
        weight = mix(mark_varying(state.weight, axis), axis, mixing_graph, state.rounds)
        new_params = jax.tree.map(lambda x: x / weight, mixed)
        new_updates = updates_to(new_params, params, updates)
        note_new_params(wire, new_updates, new_params)
        return new_updates, PushSumState(
            state.rounds + 1, weight, round_taken(mixing_graph, state.rounds)
        )

    settings = {"graph": graph, "codec": codec}
    description = MethodDescription("push_sum", "weights", settings=settings, model_weight="weight")
    return described(transformation("push_sum", axis, init, update, needs_params=True), description)
