"""A parameter server sharded over the workers: each has a slice of the optimizer state (ZeRO-1)."""

import dataclasses
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jdml._checks import check_int, check_number
from jdml._typing import PyTree
from jdml.aggregate.description import MethodDescription, Resume, described
from jdml.aggregate.parameter_server_slices import check_elementwise, slices_of
from jdml.aggregate.transformation import f32_zeros, if_due, transformation
from jdml.communicate import Wire, note_new_params
from jdml.communicate.branch import choose, first_branch
from jdml.communicate.codecs.base import Reducer
from jdml.communicate.codecs.names import format_codec
from jdml.communicate.collectives.all_reduce import Axis, check_exchange
from jdml.communicate.collectives.payloads import key_of
from jdml.communicate.compression import Compression, keeps_errors
from jdml.sharding.paths import leaves_by_path
from jdml.sharding.user_mesh.methods import accepts_user_axis

_PUSH, _PULL = "parameter_server.push", "parameter_server.pull"


class ServerResidual(NamedTuple):
    """The compression errors for error feedback, in a :class:`ParameterServerState`.

    Attributes:
      push: Errors of the gradients that this worker sent: f32, shaped like the gradients; ``()``
        without error feedback.
      pull: Errors of the updates that this worker sent as the owner of its slices: f32 slices by
        path; ``{}`` without error feedback.
    """

    push: PyTree
    pull: dict[str, jax.Array]


class ParameterServerState(NamedTuple):
    """State of :func:`parameter_server`.

    Attributes:
      steps: int32, steps taken.
      inner: State of the inner optimizer, for the worker's own slices.
      accrued: f32, per worker, the sum of its gradients since the last push; ``()`` with a push in
        every step.
      pending: f32 slices, the change of the owner's parameters since the last pull; ``()`` with a
        pull in every step.
      anchor: The parameters at the last pull; ``()`` unless the workers take local steps between
        pulls.
      local: State of the local optimizer, per worker; ``()`` without one.
      residual: The compression errors for error feedback.
      metrics: Whether the workers pushed, and pulled, in the last step; ``{}`` if they always do.
    """

    steps: jax.Array
    inner: Any
    accrued: PyTree
    pending: PyTree
    anchor: PyTree
    local: Any
    residual: ServerResidual
    metrics: dict[str, jax.Array]


@accepts_user_axis
def parameter_server(
    inner: optax.GradientTransformation,
    axis: Axis,
    push: Compression = None,
    pull: Compression = None,
    push_every: int = 1,
    pull_every: int = 1,
    *,
    local: optax.GradientTransformation | None = None,
    clip_norm: float | None = None,
) -> optax.GradientTransformationExtraArgs:
    """Runs the optimizer on slices: each worker is the server for one slice of every leaf.

    ``[k]`` is worker k's slice of a leaf. In every step::

        a_k <- a_k + g_k                                        # accrued gradients
        every push_every steps:
            G = mean_j a_j[k]                                   # push: reduce-scatter
            u, inner_k <- inner(G, inner_k, w[k]);  w[k] <- w[k] + u;  a_k <- 0
        every pull_every steps:  x_j <- (w[1], ..., w[K])       # pull: all-gather
        else:                    x_j <- x_j + local(g_j)        # nothing without ``local``

    ``w`` are the server's parameters and ``x_j`` those of worker j. A pull sends the change of
    ``w`` since the last pull, which is small and compresses well. With error feedback the owner
    keeps the compression error of a pull; then ``w = x + residual``.

    Special cases:

    - An exact push and pull in every step equal ``chain(mean_gradients(axis), inner)``, with 1/K of
      the optimizer state on each worker.
    - ``push_every=n`` alone takes a step on the sum of n gradients.
    - ``local=optax.sgd(lr)`` is a synchronous version of Downpour SGD. As in the paper, accrued
      gradients are summed over the steps, and a pull replaces a worker's local steps. Unlike in the
      paper, a push uses the mean over the workers instead of one update per worker.
    - If ``inner`` is also ``optax.sgd(lr)`` and ``push_every = pull_every = H``, this is local SGD,
      ``average_params(axis, H)``.

    A leaf is split along its first dim whose size is a multiple of K times the number of devices on
    the other mesh axes. A leaf without such a dim (a scalar, a short vector) is exchanged by
    ``all_reduce_mean`` with the codec of the push, and every worker has its full state.

    Args:
      inner: An elementwise Optax optimizer. It gets slices of the leaves, with the same ranks and
        paths.
      axis: The worker axis or axes. ``init`` and ``update`` run inside a ``shard_map`` in which
        they are manual.
      push: ``None`` for the exact mean, a codec, or ``error_feedback(codec)``. The compression
        errors are errors of gradients, and are multiplied by the learning rate of the step that
        sends them.
      pull: Compression of the updates, with the same choices as ``push``.
      push_every: Number of steps between pushes, an int >= 1.
      pull_every: Number of steps between pulls, an int >= 1. Without ``local``, a pull is skipped
        if there was no push since the last one.
      local: Optimizer for a worker's local steps between pulls, such as ``optax.sgd(lr)``. With
        ``None`` a worker keeps the parameters of its last pull. Needs ``pull_every > 1``.
      clip_norm: Largest global norm of the mean gradient, as for ``optax.clip_by_global_norm`` on
        the whole gradient. It adds an all-reduce of one f32.

    State kept: 1/K of the state of ``inner`` on each worker. Error feedback adds an f32 residual
    per worker, of full size for the push and of a slice for the pull. ``push_every > 1`` adds the
    accrued gradients, of full size per worker. ``pull_every > 1`` adds one slice. ``local`` adds a
    shared copy of the parameters, and each worker has its own parameters.

    Bytes each of K workers sends: ``(K-1) c`` in a push and ``(K-1) c`` in a pull, where c is the
    payload of a slice. Without codecs the sum equals that of a ring all-reduce.

    A run may resume with another number of workers or another mesh; the slices are then reassembled
    and split again. A leaf that is no longer split loses the compression error of its last pull.

    Raises:
      ValueError: a codec is invalid or has no payload (a reducer), or an argument is out of range.
        During tracing: ``inner`` is not elementwise, or the axis is not bound.

    Reference: Dean et al., "Large Scale Distributed Deep Networks", NIPS 2012 (Downpour SGD, with
    ``n_push`` and ``n_fetch``); Li et al., "Scaling Distributed Machine Learning with the Parameter
    Server", OSDI 2014; Rajbhandari et al., "ZeRO", SC 2020 (stage 1).
    """
    for way, codec, every in (("push", push, push_every), ("pull", pull, pull_every)):
        if isinstance(codec, Reducer):
            raise ValueError(
                f"parameter_server({way}={format_codec(codec)}): a reducer is not supported, "
                "because it computes the mean itself and sends no payload to the owner of a "
                "slice. Use a codec such as int8() or top_k with error_feedback, or replace "
                "parameter_server by optax.chain(mean_gradients(axis, codec), inner)."
            )
        check_exchange(f"parameter_server({way}=...)", axis, codec, "two_phase")
        hint = "it counts the steps between exchanges"
        check_int("parameter_server", f"{way}_every", every, hint=hint)
    if local is not None and pull_every == 1:
        raise ValueError(
            "parameter_server(local=..., pull_every=1): every local step would be overwritten by "
            "the pull in the same step. Choose pull_every > 1, or leave local out."
        )
    check_number("parameter_server", "clip_norm", clip_norm, above=0, optional=True)
    optimizer = optax.with_extra_args_support(inner)
    local_tx = None if local is None else optax.with_extra_args_support(local)

    def init(params: PyTree) -> ParameterServerState:
        slices = slices_of(params, axis)
        owned = slices.own(params)
        if slices.num_workers > 1:
            check_elementwise(optimizer, owned)
        zeros = f32_zeros(params)
        pull_residual = slices.cut(leaves_by_path(f32_zeros(owned))) if keeps_errors(pull) else {}
        return ParameterServerState(
            steps=jnp.zeros((), jnp.int32),
            inner=optimizer.init(owned),
            accrued=() if push_every == 1 else zeros,
            pending=() if pull_every == 1 else f32_zeros(owned),
            anchor=() if local_tx is None else jax.tree.map(jnp.copy, params),
            local=() if local_tx is None else local_tx.init(params),
            residual=ServerResidual(zeros if keeps_errors(push) else (), pull_residual),
            metrics=(first_branch(_PUSH) if push_every > 1 else {})
            | (first_branch(_PULL) if pull_every > 1 else {}),
        )

    def update(
        updates: PyTree, state: ParameterServerState, params: PyTree, wire: Wire, **extra: Any
    ) -> tuple[PyTree, ParameterServerState]:
        slices = slices_of(updates, axis)
        steps: jax.Array = optax.safe_increment(state.steps)
        last_pulled = params if local_tx is None else state.anchor
        residual, accrued = state.residual, updates
        if push_every > 1:
            accrued = jax.tree.map(lambda a, g: a + g.astype(a.dtype), state.accrued, updates)

        def run_push() -> tuple[PyTree, tuple[Any, ...]]:
            """A push; returns the pending change, and ``(inner state, accrued, residual)``."""
            mean, errors = slices.mean_to_owners(accrued, residual.push, push, _with_key(wire, 0))
            mean = optax.tree.cast_like(mean, updates)
            if clip_norm is not None:
                mean = slices.clipped(mean, clip_norm)
            # The server's parameters w are not stored. They are the last pulled parameters plus the
            # changes that were not sent yet: pending updates and compression errors.
            owned = slices.own(last_pulled, wire)
            for change in (leaves_by_path(state.pending), residual.pull):
                owned = slices.moved(owned, change)
            pending, inner_state = optimizer.update(mean, state.inner, owned, wire=wire, **extra)
            if pull_every > 1:
                pending = jax.tree.map(lambda p, u: p + u.astype(p.dtype), state.pending, pending)
            return pending, (inner_state, f32_zeros(state.accrued), errors)

        def run_pull(pending: PyTree) -> tuple[Any, ...]:
            """A pull; returns ``(updates, new parameters, anchor, pending, residual)``."""
            change, errors = slices.owned_to_all(pending, residual.pull, pull, _with_key(wire, 1))
            new = jax.tree.map(lambda x, u: (x + u).astype(x.dtype), last_pulled, change)
            if local_tx is not None:
                change = jax.tree.map(jnp.subtract, new, params)
            anchor = () if local_tx is None else new
            change = optax.tree.cast_like(change, updates)
            return change, new, anchor, f32_zeros(state.pending), errors

        def push_and_pull() -> tuple[Any, Any]:
            pending, push_result = run_push()
            return run_pull(pending), push_result

        # Unlike zeros_like, jnp.zeros gives arrays that JAX types as invariant over the workers.
        local_updates, local_state = (
            jax.tree.map(lambda u: jnp.zeros(u.shape, u.dtype), updates),
            (),
        )
        if local_tx is not None:
            local_updates, local_state = local_tx.update(
                updates, state.local, params, wire=wire, **extra
            )
            local_updates = optax.tree.cast_like(local_updates, updates)
        local_params = params if local_tx is None else optax.apply_updates(params, local_updates)
        # A push and a pull are conditional branches, so a step that skips one needs a result of the
        # same structure. local_result has the first three items for a skipped pull.
        local_result = local_updates, local_params, state.anchor
        skipped_push = state.inner, accrued, residual.push
        push_due = steps % push_every == 0
        if_not_due: tuple[Any, Any]
        if pull_every == 1:  # a pull follows each push, in the same branch
            if_not_due = (*local_result, (), residual.pull), skipped_push
            (pull_result, push_result), metrics = if_due(
                _PUSH, push_every, push_due, push_and_pull, if_not_due
            )
        else:
            if_not_due = state.pending, skipped_push
            (pending, push_result), metrics = if_due(
                _PUSH, push_every, push_due, run_push, if_not_due
            )
            pull_due = steps % pull_every == 0
            if local_tx is None:  # without a push since the last pull, there is nothing new to send
                pull_due &= steps // push_every > (steps - pull_every) // push_every
            skipped_pull: tuple[Any, ...] = (*local_result, pending, residual.pull)
            pull_result, pull_metrics = choose(
                _PULL, pull_due, (lambda: skipped_pull, lambda: run_pull(pending))
            )
            metrics |= pull_metrics
        inner_state, accrued, push_errors = push_result
        moves, new, anchor, pending, pull_errors = pull_result
        note_new_params(wire, moves, new)
        residual = ServerResidual(push_errors, pull_errors)
        return moves, ParameterServerState(
            steps, inner_state, accrued, pending, anchor, local_state, residual, metrics
        )

    def convert(state: ParameterServerState, resume: Resume) -> ParameterServerState:
        """Clears the pending updates if a run that used ``local`` resumes without it.

        The restored model is the workers' mean, which already includes the corresponding steps.
        """
        if "anchor" not in resume.lost_fields or local_tx is not None:
            return state
        return state._replace(pending=f32_zeros(state.pending))

    settings = {
        "push": push,
        "pull": pull,
        "push_every": push_every,
        "pull_every": pull_every,
        "local": local,
        "clip_norm": clip_norm,
    }
    description = MethodDescription(
        "parameter_server",
        "gradients",
        is_optimizer=True,
        period=_period(push_every, pull_every, pulls_alone=local is not None),
        settings=settings,
        convert=convert,
        sliced=("inner", "pending", "residual/pull"),
    )
    method = transformation("parameter_server", axis, init, update, needs_params=True)
    return described(method, description)


def _period(push_every: int, pull_every: int, pulls_alone: bool) -> int | None:
    """Returns the number of steps between exchanges, or None if it varies.

    ``pulls_alone`` is whether a pull happens even without a new push, as it does with local steps.
    """
    if pull_every % push_every == 0:
        return push_every
    if push_every % pull_every == 0:
        return pull_every if pulls_alone else push_every
    return None


def _with_key(wire: Wire, number: int) -> Wire:
    """A copy of ``wire`` with a separate random key for exchange ``number`` of the step."""
    return dataclasses.replace(wire, key=key_of(wire.key, number))
