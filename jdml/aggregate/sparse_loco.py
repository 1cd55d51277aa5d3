"""SparseLoCo: local steps, then an exchange of the largest elements of each worker's change."""

import collections
import math
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax.sharding import PartitionSpec

from jdml._checks import check_int, check_number
from jdml._typing import PyTree
from jdml.aggregate.description import MethodDescription, described
from jdml.aggregate.rounds import restart_delayed_rounds
from jdml.aggregate.streaming_diloco import carried
from jdml.aggregate.transformation import f32_zeros, transformation, updates_to
from jdml.communicate import Wire
from jdml.communicate.branch import branch, choose, first_branch
from jdml.communicate.codecs.base import finite
from jdml.communicate.codecs.sparse_tiles import Shape, SparseTiles, tile_shape
from jdml.communicate.collectives.checks import check_call, check_names
from jdml.communicate.collectives.derivatives import refuse_derivative
from jdml.communicate.collectives.payloads import Axis
from jdml.communicate.frequency import check_every
from jdml.communicate.transport import gather_rows
from jdml.communicate.wire import map_over_other_axes, mark_varying, note_new_params, varying_axes
from jdml.sharding.paths import leaves_with_paths
from jdml.sharding.trees.divisibility import entry_to_axes
from jdml.sharding.user_mesh.methods import accepts_user_axis

Arrays = list[jax.Array]


class SparseLoCoState(NamedTuple):
    """State of :func:`sparse_loco`.

    Attributes:
      steps: int32, local steps taken.
      anchor: The parameters after the last round, the same on every worker.
      outer: State of the outer optimizer, the same on every worker.
      leaving: The worker's difference to the anchor when the round began, per worker; ``()``
        without a delay.
      residual: The unsent part of the worker's changes, f32, in the units of the parameters.
      metrics: Whether the workers exchanged in the last step.
    """

    steps: jax.Array
    anchor: PyTree
    outer: Any
    leaving: PyTree
    residual: PyTree
    metrics: dict[str, jax.Array]


@accepts_user_axis
def sparse_loco(
    axis: Axis,
    every: int,
    density: float = 1 / 32,
    *,
    decay: float = 0.95,
    outer: optax.GradientTransformation | None = None,
    delay: int = 0,
    quantise: bool = True,
) -> optax.GradientTransformationExtraArgs:
    """Exchanges a sparse, 2-bit change after every ``every`` local steps; last in the Optax chain.

    With the common anchor ``a``, worker k computes ``e_k <- decay e_k + (a - x_k)``, sends
    ``s_k = Q(top-k of each 64 × 64 tile of e_k)`` and keeps ``e_k <- e_k - s_k``. Then
    ``a <- a - merge(s)`` and ``x_k <- a``. As in the authors' code, ``merge`` divides the sum of
    each element by the number of workers that sent it, not by the number of all workers. The
    residual takes the place of DiLoCo's outer momentum. The method needs a hundred rounds or more.

    Tiles are defined on the full leaf, so the result does not depend on how it is sharded. If
    shard boundaries cross tiles, the devices of a worker first reshard the leaf among themselves.

    Args:
      axis: The worker axis. ``update`` runs inside a ``shard_map`` in which it is manual.
      every: Number H >= 1 of local steps per round.
      density: The fraction of each tile that is sent, in (0, 1].
      decay: beta, the factor for the residual in each round, in [0, 1].
      outer: Optax optimizer for the anchor, fed ``merge(s)`` as its gradient; by default
        ``optax.sgd(1.0)``.
      delay: The number of steps that the exchange may take, ``0 <= delay <= every``. Local progress
        during these steps is preserved: ``x_k <- a + (x_k - x_k when the round began)``.
      quantise: Whether Q quantizes to 2 bits; with ``False`` values are sent as f32. With
        ``density=1`` this is local SGD, except that a change of exactly 0 does not count as sent.

    Bytes: in a round each of K workers sends its message to the K - 1 others. At the default
    density it has 0.3125 bit for each weight of a 64 × 64 tile (see ``SparseTiles``).

    State kept: one model per worker; one more copy of the parameters and the outer optimizer's
    state, shared; an f32 residual per worker; with a delay one more copy per worker.

    Raises:
      ValueError: an argument is out of range.

    Reference: Sarfi et al., "Communication Efficient LLM Pre-training with SparseLoCo", 2025.
    """
    check_names("sparse_loco", axis)
    check_every("sparse_loco", every, schedules=False)
    check_number("sparse_loco", "decay", decay, most=1, hint="0.95 is usual")
    if not (outer is None or isinstance(outer, optax.GradientTransformation)):
        raise ValueError(
            f"sparse_loco(outer={outer!r}): expected an Optax optimizer, such as optax.sgd(0.8) "
            "for an outer learning rate of 0.8."
        )
    hint = "a round must end before the next one begins"
    check_int("sparse_loco", "delay", delay, 0, every, hint)
    code = SparseTiles(density, quantise)
    optimizer = optax.with_extra_args_support(optax.sgd(1.0) if outer is None else outer)

    def init(params: PyTree) -> SparseLoCoState:
        return SparseLoCoState(
            steps=jnp.zeros((), jnp.int32),
            anchor=jax.tree.map(jnp.copy, params),  # the parameters' own buffers are donated
            outer=optimizer.init(params),
            leaving=jax.tree.map(jnp.zeros_like, params) if delay else (),
            residual=f32_zeros(params),
            metrics=first_branch("sparse_loco"),
        )

    def update(
        updates: PyTree, state: SparseLoCoState, params: PyTree, wire: Wire, **extra: Any
    ) -> tuple[PyTree, SparseLoCoState]:
        check_call("sparse_loco", params, axis, None, None, None)
        steps: jax.Array = optax.safe_increment(state.steps)
        local_params = optax.apply_updates(params, updates)

        def exchange() -> tuple[PyTree, ...]:
            """Returns the updates, and the new parameters, anchor, outer state and residual."""
            change = (
                state.leaving if delay else jax.tree.map(jnp.subtract, state.anchor, local_params)
            )
            merged, residual = _exchange(change, state.residual, axis, code, decay, wire)
            step, outer_state = optimizer.update(
                merged, state.outer, state.anchor, wire=wire, **extra
            )
            anchor = optax.apply_updates(state.anchor, step)
            new = carried(local_params, anchor, state.anchor, change) if delay else anchor
            moves = updates_to(new, params, updates)
            return moves, new, anchor, outer_state, residual

        local_step = updates, local_params, state.anchor, state.outer, state.residual

        # With a delay, the change is recorded in ``leaving`` after every ``every`` steps, and is
        # exchanged ``delay`` steps later.
        due = (steps > delay) & ((steps - delay) % every == 0)
        result, metrics = choose("sparse_loco", due, (lambda: local_step, exchange))
        moves, new, anchor, outer_state, residual = result
        leaving = state.leaving
        if delay:
            distance = partial(jax.tree.map, jnp.subtract, anchor, new)
            leaving = branch(steps % every == 0, distance, lambda: state.leaving)
        note_new_params(wire, moves, new)
        return moves, SparseLoCoState(steps, anchor, outer_state, leaving, residual, metrics)

    settings = {
        "every": every,
        "density": density,
        "decay": decay,
        "outer": outer,
        "delay": delay,
        "quantise": quantise,
    }
    description = MethodDescription(
        "sparse_loco",
        "weights",
        period=every,
        first_exchange=every + delay,
        settings=settings,
        convert=restart_delayed_rounds,
        depends_on_shards=True,
    )
    method = transformation("sparse_loco", axis, init, update, needs_params=True)
    return described(method, description)


def _exchange(
    change: PyTree, residual: PyTree, axis: Axis, code: SparseTiles, decay: float, wire: Wire
) -> tuple[PyTree, PyTree]:
    """The merged changes of all workers, in the dtypes of ``change``, and the new residual."""
    changes, treedef = jax.tree.flatten(mark_varying(change, axis))
    tiles = [tile_shape(x.shape) for x in changes]

    def on_device(changes: Arrays, residuals: Arrays) -> tuple[Arrays, Arrays]:
        sent = [
            compress(d, e, code, decay, tile)
            for d, e, tile in zip(changes, residuals, tiles, strict=True)
        ]
        gathered = _gather([message for message, _ in sent], axis)
        merged = [
            merge(messages, code, d.shape, tile).astype(d.dtype)
            for messages, d, tile in zip(gathered, changes, tiles, strict=True)
        ]
        return merged, [e for _, e in sent]

    run = on_device
    if wire.other_axes:
        table = dict(wire.specs)
        specs = [
            _between_tiles(table.get(path, PartitionSpec()), x.shape)
            for path, x in leaves_with_paths(change)
        ]
        both = (specs, specs)
        run = map_over_other_axes(run, wire, both, both)
    merged, residuals = run(changes, jax.tree.leaves(residual))
    merged = refuse_derivative("sparse_loco", merged, changes, "Use diloco without a codec.")
    return jax.tree.unflatten(treedef, merged), jax.tree.unflatten(treedef, residuals)


def _between_tiles(spec: PartitionSpec, shape: Shape) -> PartitionSpec:
    """Adjusts ``spec`` so that every shard consists of whole tiles.

    A mesh axis that would split a tile moves to another dim, or is dropped if it would split tiles
    along every dim.
    """
    sizes = jax.sharding.get_abstract_mesh().shape
    tile = tile_shape(shape)
    axes_by_dim: list[list[str]] = [[] for _ in shape]

    def try_place(name: str, d: int) -> bool:
        """Shards dim ``d`` over axis ``name`` if tiles stay whole; returns whether it did."""
        fits = shape[d] % (tile[d] * math.prod(sizes[a] for a in [*axes_by_dim[d], name])) == 0
        axes_by_dim[d] += [name] if fits else []
        return fits

    moving = [
        a for d, entry in enumerate(spec) for a in entry_to_axes(entry) if not try_place(a, d)
    ]
    for name in moving:
        any(try_place(name, d) for d in range(len(shape)))  # stops at the first dim that fits
    return PartitionSpec(*(tuple(names) or None for names in axes_by_dim))


def _gather(messages: Arrays, axis: Axis) -> Arrays:
    """All workers' messages, ``[K, tiles, bytes]``; those of one type share a collective."""
    groups = collections.defaultdict(list)
    for i, message in enumerate(messages):
        groups[message.shape[1], varying_axes(message)].append(i)
    gathered: dict[int, jax.Array] = {}
    for group in groups.values():
        joined = jnp.concatenate([messages[i] for i in group])
        joined = gather_rows(joined[None], axis)
        parts = jax.lax.split(joined, [len(messages[i]) for i in group], axis=1)
        gathered |= dict(zip(group, parts, strict=True))
    return [gathered[i] for i in range(len(messages))]


def compress(
    change: jax.Array,
    residual: jax.Array,
    code: SparseTiles,
    decay: float,
    tile: Shape | None = None,
) -> tuple[jax.Array, jax.Array]:
    """One worker's message and new residual: ``e <- decay e + d``, ``s = C(e)``, ``e <- e - s``.

    Args:
      change: d, the anchor minus the worker's parameters.
      residual: e, f32, of the same shape. Elements that are not finite are reset to 0.
      code: C, the format of the message.
      decay: The factor for the residual, in [0, 1].
      tile: See :meth:`SparseTiles.encode`.
    """
    error = decay * residual + change.astype(jnp.float32)
    message = code.encode(error, tile)
    return message, finite(error - code.decode(message, error.shape, tile))


def merge(messages: jax.Array, code: SparseTiles, shape: Shape, tile: Shape | None) -> jax.Array:
    """The mean of each element over the workers that sent it, in f32; 0 if none did.

    It loops over dim 0 of ``messages``, so that program and memory do not grow with the workers.
    """

    def add(sums: tuple[jax.Array, jax.Array], message: jax.Array) -> tuple[Any, None]:
        change = code.decode(message, shape, tile)
        return (sums[0] + change, sums[1] + (change != 0).astype(jnp.float32)), None

    zeros = mark_varying(jnp.zeros(shape, jnp.float32), tuple(sorted(varying_axes(messages))))
    (total, senders), _ = jax.lax.scan(add, (zeros, zeros), messages)
    return total / jnp.maximum(senders, 1.0)
