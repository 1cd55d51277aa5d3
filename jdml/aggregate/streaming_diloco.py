"""Streaming DiLoCo: averages one fragment of the model at a time, overlapped with local steps."""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jdml._checks import check_int, check_number
from jdml._typing import PyTree
from jdml.aggregate.description import MethodDescription, described
from jdml.aggregate.rounds import restart_delayed_rounds
from jdml.aggregate.transformation import check_real, transformation, updates_to
from jdml.communicate import Wire, exchange_mean, init_exchange, note_new_params
from jdml.communicate.branch import branch, choose, first_branch
from jdml.communicate.collectives.all_reduce import Axis, check_exchange
from jdml.communicate.compression import Compression
from jdml.communicate.frequency import check_every
from jdml.sharding.user_mesh.methods import accepts_user_axis


class StreamingDiLoCoState(NamedTuple):
    """State of :func:`streaming_diloco`.

    Attributes:
      steps: int32, local steps taken.
      anchor: The global parameters, the same on every worker.
      outer: State of the outer optimizer for each fragment, the same on every worker.
      leaving: The worker's difference to the anchor when the round of a fragment began, per worker;
        ``()`` without a delay.
      residual: State of each fragment's exchange, such as the compression error; ``()`` if there is
        none.
      metrics: The fragments that were exchanged in the last step.
    """

    steps: jax.Array
    anchor: PyTree
    outer: tuple[Any, ...]
    leaving: PyTree
    residual: tuple[PyTree, ...]
    metrics: dict[str, jax.Array]


@accepts_user_axis
def streaming_diloco(
    axis: Axis,
    every: int,
    num_fragments: int,
    outer: optax.GradientTransformation,
    *,
    delay: int = 0,
    mixing: float = 0.0,
    fragment_of: Callable[[PyTree], PyTree] | None = None,
    codec: Compression = None,
    topology: str | None = None,
    carry: bool = False,
) -> optax.GradientTransformationExtraArgs:
    """DiLoCo one fragment at a time; last in the Optax chain.

    The leaves are split into P fragments. Every ``every / P`` steps a round begins for the next
    fragment: each worker computes its difference to the anchor (the global model),
    ``d_k = a - x_k``. The result of the exchange is used ``delay`` steps later:
    ``a <- a + outer(mean_k d_k)`` and ``x_k <- mixing x_k + (1 - mixing) a``, or with ``carry``
    ``x_k <- a + (x_k - x_k when the round began)``. With one fragment, no delay and ``mixing=0``
    this is ``average_params(axis, every, outer)``.

    Args:
      axis: The worker axis. ``update`` runs inside a ``shard_map`` in which it is manual.
      every: H, the number of steps between two rounds of the same fragment.
      num_fragments: P, ``1 <= P <= every``.
      outer: Optax optimizer for the anchor, such as ``optax.sgd(0.7, momentum=0.9,
        nesterov=True)``.
      delay: tau, ``0 <= tau < every``: the number of steps that the exchange may take. With
        ``carry`` it may also equal ``every``.
      mixing: The weight of a worker's own parameters, in ``[0, 1)``; the paper uses 0.5 with a
        delay.
      fragment_of: ``params -> tree of int``, the fragment of each leaf; ``None`` splits the leaves
        in order into fragments of about equal size.
      codec: ``None``, a codec (the paper uses ``e3m0()``), or ``error_feedback(codec)``.
      topology: See :func:`jdml.communicate.all_reduce_mean`. One fragment is sent every
        ``every / P`` steps. The total is that of DiLoCo, and the peak is P times lower.
      carry: Whether to preserve all local progress of the ``delay`` steps, instead of mixing.

    State kept: one model per worker; one more copy of the parameters and the outer optimizer's
    state, shared; with a delay one more copy per worker; with error feedback an f32 residual.

    Raises:
      ValueError: an argument is out of range, there are more fragments than leaves, or both
        ``mixing`` and ``carry`` are given.

    Reference: Douillard et al., "Streaming DiLoCo with overlapping communication", 2025.
    """
    check_every("streaming_diloco", every, schedules=False)
    check_int(
        "streaming_diloco",
        "num_fragments",
        num_fragments,
        1,
        every,
        "it cannot exceed the argument every",
    )
    hint = "a round must end before the fragment's next one: delay < every, or <= with carry=True"
    check_int("streaming_diloco", "delay", delay, 0, every + carry - 1, hint)
    hint = "at 1 the workers would ignore each other's parameters"
    check_number("streaming_diloco", "mixing", mixing, below=1, hint=hint)
    if carry and mixing:
        raise ValueError(
            f"streaming_diloco(mixing={mixing!r}, carry=True): the work done during a round is "
            "either mixed or carried. Leave one of the two out."
        )
    check_exchange("streaming_diloco", axis, codec, topology)
    optimizer = optax.with_extra_args_support(outer)

    def fragments(params: PyTree) -> list[int]:
        tree = _balanced(params, num_fragments) if fragment_of is None else fragment_of(params)
        ids = [int(i) for i in jax.tree.leaves(tree)]
        if len(ids) != len(jax.tree.leaves(params)) or set(ids) != set(range(num_fragments)):
            raise ValueError(
                f"streaming_diloco: fragment_of returned {ids} for {len(jax.tree.leaves(params))} "
                f"leaves; expected a number from 0 to {num_fragments - 1} for each leaf, and each "
                "number at least once."
            )
        return ids

    def init(params: PyTree) -> StreamingDiLoCoState:
        check_real("streaming_diloco", params)
        ids = fragments(params)
        parts = [_part(params, ids, p) for p in range(num_fragments)]
        return StreamingDiLoCoState(
            steps=jnp.zeros((), jnp.int32),
            anchor=jax.tree.map(jnp.copy, params),  # the parameters' own buffers are donated
            outer=tuple(optimizer.init(part) for part in parts),
            leaving=jax.tree.map(jnp.zeros_like, params) if delay else (),
            residual=tuple(init_exchange(codec, part) for part in parts),
            metrics={k: v for p in range(num_fragments) for k, v in first_branch(_name(p)).items()},
        )

    def update(
        updates: PyTree, state: StreamingDiLoCoState, params: PyTree, wire: Wire, **extra: Any
    ) -> tuple[PyTree, StreamingDiLoCoState]:
        ids = fragments(params)
        steps: jax.Array = optax.safe_increment(state.steps)
        local_params = optax.apply_updates(params, updates)
        metrics: dict[str, jax.Array] = {}

        def step_of(p: int) -> tuple[PyTree, ...]:
            """Advances fragment p: ends its round if one is due, then begins a round if one is due.

            Returns its updates, new parameters, anchor, outer state, ``leaving`` and residual.
            """
            # x are the parameters before this step, u the local updates, and y = x + u.
            x, u, y, old_anchor = (
                _part(tree, ids, p) for tree in (params, updates, local_params, state.anchor)
            )
            leaving = _part(state.leaving, ids, p) if delay else ()

            # Values that only some steps need are computed inside the branches of these steps.
            def exchange() -> tuple[PyTree, ...]:
                sent = leaving if delay else optax.tree.sub(old_anchor, y)
                mean, residual = exchange_mean(sent, state.residual[p], axis, codec, topology, wire)
                step, outer_state = optimizer.update(mean, state.outer[p], old_anchor, **extra)
                new = anchor = optax.apply_updates(old_anchor, step)
                if carry and delay:
                    new = carried(y, anchor, old_anchor, sent)
                elif mixing:
                    new = jax.tree.map(
                        lambda y, a: (mixing * y + (1 - mixing) * a).astype(y.dtype), y, anchor
                    )
                return updates_to(new, x, u), new, anchor, outer_state, residual

            begin = (p + 1) * every // num_fragments  # the step of the fragment's first round
            due = (steps % every == (begin + delay) % every) & (steps >= begin + delay)
            local_step = u, y, old_anchor, state.outer[p], state.residual[p]
            result, metric = choose(_name(p), due, (lambda: local_step, exchange))
            metrics.update(metric)
            moves, new, anchor, outer_state, residual = result
            if delay:  # a round ends before the fragment's next one begins
                begins = steps % every == begin % every
                leaving = branch(begins, lambda: optax.tree.sub(anchor, new), lambda: leaving)
            return moves, new, anchor, outer_state, leaving, residual

        results = [step_of(p) for p in range(num_fragments)]
        moves, news, anchors, outers, leaving, residuals = zip(*results, strict=True)
        joined = _joined(updates, ids, moves)
        note_new_params(wire, joined, _joined(params, ids, news))
        leaving = _joined(state.leaving, ids, leaving) if delay else ()
        return joined, StreamingDiLoCoState(
            steps, _joined(state.anchor, ids, anchors), outers, leaving, residuals, metrics
        )

    settings = {
        "every": every,
        "num_fragments": num_fragments,
        "delay": delay,
        "mixing": mixing,
        "fragment_of": fragment_of,
        "carry": carry,
        "codec": codec,
        "topology": topology,
    }
    description = MethodDescription(
        "streaming_diloco",
        "weights",
        period=None if every % num_fragments else every // num_fragments,
        first_exchange=every // num_fragments + delay,
        settings=settings,
        convert=restart_delayed_rounds,
    )
    method = transformation("streaming_diloco", axis, init, update, needs_params=True)
    return described(method, description)


def _name(p: int) -> str:
    return f"streaming_diloco.{p}"


def _balanced(params: PyTree, num_fragments: int) -> PyTree:
    """Splits the leaves in order into fragments of about equal size."""
    leaves, treedef = jax.tree.flatten(params)
    if num_fragments > len(leaves):
        raise ValueError(
            f"streaming_diloco(num_fragments={num_fragments}): the parameters have only "
            f"{len(leaves)} leaves, and a leaf is never split. Use fewer fragments."
        )
    total, done = sum(x.size for x in leaves), 0
    ids: list[int] = []
    for i, x in enumerate(leaves):
        # The fragment in which the leaf's midpoint falls.
        by_size = int((done + x.size / 2) * num_fragments / max(total, 1))
        # Every fragment gets at least one leaf: ids rise by at most 1, and stay high enough for the
        # remaining leaves to reach the last fragment.
        previous = ids[-1] if ids else -1
        min_id = num_fragments - (len(leaves) - i)
        ids.append(min(max(by_size, previous, min_id), previous + 1, num_fragments - 1))
        done += x.size
    return jax.tree.unflatten(treedef, ids)


def _part(tree: PyTree, ids: list[int], p: int) -> PyTree:
    """Replaces all leaves outside fragment p by ``None``, which JAX does not treat as a leaf."""
    leaves, treedef = jax.tree.flatten(tree)
    return jax.tree.unflatten(
        treedef, [x if i == p else None for x, i in zip(leaves, ids, strict=True)]
    )


def _joined(like: PyTree, ids: list[int], parts: tuple[PyTree, ...]) -> PyTree:
    """Merges the fragments from :func:`_part` into one tree with the structure of ``like``."""
    sources = [iter(jax.tree.leaves(part)) for part in parts]
    return jax.tree.unflatten(jax.tree.structure(like), [next(sources[i]) for i in ids])


def carried(params: PyTree, anchor: PyTree, old_anchor: PyTree, change: PyTree) -> PyTree:
    """Adds the local progress since the round began to the new anchor: ``a_new + (x - x_sent)``.

    Args:
      params: x, the worker's parameters when the round ends.
      anchor: The anchor after the round.
      old_anchor: The anchor before the round.
      change: ``old_anchor - x_sent``, with which the worker began the round, before compression.
    """
    return jax.tree.map(
        lambda x, new, old, d: new + ((x - old) + d), params, anchor, old_anchor, change
    )
