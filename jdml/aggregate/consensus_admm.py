"""Consensus ADMM: workers fit their own data, with a penalty for leaving a common model.

Without ``rho`` the penalty ρ follows from the inner optimizer's learning rate; see
:mod:`jdml.aggregate.admm_penalty`. With ``adaptive=True`` it balances the residuals; see
:mod:`jdml.aggregate.admm_residuals`. A given ρ can be unstable; see
:mod:`jdml.aggregate.admm_monitor`.
"""

import dataclasses
import functools
import math
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax.typing import ArrayLike

from jdml._checks import check_number, refuse
from jdml._typing import PyTree
from jdml.aggregate.admm_inner import find_frozen, is_memory_bound
from jdml.aggregate.admm_monitor import AdmmDescription
from jdml.aggregate.admm_penalty import choose_penalty, init_penalty, rate_terms
from jdml.aggregate.admm_residuals import (
    METRICS,
    RoundSums,
    compute_residuals,
    get_totals,
    penalty_factor,
    sum_round,
)
from jdml.aggregate.admm_stability import GivenPenalty
from jdml.aggregate.admm_state import ConsensusADMMState, resume_admm
from jdml.aggregate.description import described
from jdml.aggregate.proximal import (
    Proximal,
    prox_box,
    prox_elastic_net,
    prox_l1,
    prox_l2,
    prox_non_negative,
)
from jdml.aggregate.sums import sum_terms
from jdml.aggregate.transformation import check_real, transformation, updates_to
from jdml.communicate import Wire, exchange_mean, init_exchange
from jdml.communicate.branch import choose, first_branch
from jdml.communicate.collectives.all_reduce import Axis, check_exchange
from jdml.communicate.compression import Compression
from jdml.communicate.exchange import has_masks
from jdml.communicate.frequency import check_every
from jdml.communicate.piggybacked_metrics import PiggybackedMetrics
from jdml.communicate.wire import claim_equal, mark_varying, note_new_params
from jdml.sharding.trees.momentum import has_momentum
from jdml.sharding.user_mesh.methods import accepts_user_axis

NOTE_ON_DEFAULTS = "consensus_admm chooses rho from the run, and starts rounds from the consensus"


class _LocalStep(NamedTuple):
    """A step of the inner optimizer on the local problem.

    Attributes:
      gradients: The gradients of the local problem, which include the penalty's.
      moves: The inner optimizer's updates.
      x: The worker's parameters after them.
      inner_state: The inner optimizer's new state.
    """

    gradients: PyTree
    moves: PyTree
    x: PyTree
    inner_state: Any


class _Iterate(NamedTuple):
    """A worker's state and parameters ``x``, with the updates that have led to ``x``."""

    state: ConsensusADMMState
    moves: PyTree
    x: PyTree


_Finish = Callable[[_Iterate, _LocalStep], _Iterate]


@accepts_user_axis
def consensus_admm(
    inner: optax.GradientTransformation,
    axis: Axis,
    rho: float | None = None,
    every: int = 1,
    prox: Proximal | None = None,
    *,
    over_relaxation: float | None = None,
    adaptive: bool = False,
    restart_inner: bool = False,
    absolute_tolerance: float = 1e-4,
    relative_tolerance: float = 1e-3,
    codec: Compression = None,
    topology: str | None = None,
    from_consensus: bool | None = None,
) -> optax.GradientTransformationExtraArgs:
    """Minimizes ``sum_k f_k(x_k) + g(z)`` subject to ``x_k = z``; a complete optimizer.

    In each round, every worker takes ``every`` steps of ``inner`` on the local problem
    ``f_k(x) + rho/2 |x - z + u_k|^2``. Then ``v_k = a x_k + (1 - a) z``,
    ``z <- prox_{g/(K rho)}(mean_k(v_k + u_k))`` and ``u_k <- u_k + v_k - z``. ``f_k`` is the mean
    loss over the worker's samples. Because the objective has the sum of the ``f_k`` and not their
    mean, ``g`` has K times less influence than in a problem with the mean.

    The result is the consensus model ``z``; within a round, the one that an exact exchange would
    give. A ``Trainer`` evaluates and exports it. The workers' own parameters differ from it; the
    metric ``admm_primal`` measures by how much. If a later part of the chain projects or freezes a
    weight, the trained model has the workers' mean of that weight instead, which obeys it.

    Args:
      inner: Optax optimizer for the local problem.
      axis: The worker axis. ``update`` runs inside a ``shard_map`` in which it is manual.
      rho: Penalty > 0. With a large penalty the workers agree early; with a small one they first
        fit their own data. By default it is chosen from the measured learning rate of ``inner``
        and from the workers' drift, and is 0 in the first round; the metric ``admm_rho`` has its
        value. The local steps then count as a part of the penalty. That suits SGD, Adam and similar
        optimizers. With ``adaptive``, ``restart_inner`` or ``from_consensus=False``, which are for
        an ``inner`` that solves the local problem, the default is 1.
      every: Number >= 1 of inner steps in a round. More steps solve the local problem more
        accurately.
      prox: Proximal operator of g (``prox_l1(...)``, ``prox_l2(...)``, …); ``None``: g = 0. It
        does not change the weights that ``inner`` freezes.
      over_relaxation: a, in (0, 2); 1.5 to 1.8 often saves rounds on convex problems. By default
        it is chosen between 1 and 1.3 if ``rho`` is chosen, and is 1 otherwise.
      adaptive: Whether to adapt rho. It doubles if the primal residual is over 10 times the dual
        one, and halves in the opposite case, until both are within their tolerances. The residuals
        are relative to the norms of the iterates, so the units of data and loss do not matter.
      restart_inner: Whether the inner optimizer starts each round afresh.
      absolute_tolerance: Tolerance per element, for both residuals.
      relative_tolerance: Tolerance relative to the norms of the iterates, for both residuals.
      codec: ``None`` for the exact mean, a codec, or ``error_feedback(codec)``. It encodes the
        difference to the consensus model.
      topology: See :func:`jdml.communicate.all_reduce_mean`, which also gives the bytes sent per
        round.
      from_consensus: Whether each round starts from ``z``, instead of the worker's own parameters.
        The fixed points are the same. After a round all workers then hold ``z``. This is the
        default if ``rho`` is chosen automatically, or if ``inner`` keeps a state per weight between
        rounds, as with momentum or Adam. Without it, momentum β makes rounds of up to about
        ``β / (1 - β)`` steps unstable.

    State kept: the parameters, dual and inner state per worker; z, shared. 2 more copies of the
    parameters than the inner optimizer alone, 3 with error feedback. To choose ``rho``, the
    last step of a round holds up to two more temporary copies after its backward pass.

    Raises:
      ValueError: an argument is out of range, or ``codec`` or ``topology`` is invalid.

    Reference: Boyd et al., "Distributed Optimization and Statistical Learning via the Alternating
    Direction Method of Multipliers", 2011, sections 3.3, 3.4 and 7.1; relative residuals:
    Wohlberg, "ADMM Penalty Parameter Selection by Residual Balancing", 2017.
    """
    check_every("consensus_admm", every, schedules=False)
    if rho is None and (adaptive or restart_inner or from_consensus is False):
        rho = 1.0
    if rho is not None:
        check_number("consensus_admm", "rho", rho, above=0)
    hint = "1 is plain ADMM, 1.5 to 1.8 is usual"
    relaxation = 1.0 if over_relaxation is None else over_relaxation
    check_number("consensus_admm", "over_relaxation", relaxation, above=0, below=2, hint=hint)
    check_number("consensus_admm", "absolute_tolerance", absolute_tolerance, most=math.inf)
    check_number("consensus_admm", "relative_tolerance", relative_tolerance, most=math.inf)
    check_exchange("consensus_admm", axis, codec, topology)
    if prox in (prox_l1, prox_l2, prox_elastic_net, prox_box, prox_non_negative):
        refuse(
            "consensus_admm", "prox", prox, "an operator such as prox_l1(0.1)", "call the factory"
        )
    inner = optax.with_extra_args_support(inner)

    def starts_from_z(inner_state: Any, params: PyTree) -> bool:
        if from_consensus is not None:
            return from_consensus
        return rho is None or (not restart_inner and has_momentum(inner_state, params))

    def init(params: PyTree) -> ConsensusADMMState:
        check_real("consensus_admm", params)
        metrics = dict.fromkeys(METRICS, jnp.zeros((), jnp.float32))
        metrics["admm_rho"] = jnp.asarray(rho or 0, jnp.float32)
        return ConsensusADMMState(
            steps=jnp.zeros((), jnp.int32),
            z=jax.tree.map(jnp.copy, params),  # the parameters' own buffers are donated
            dual=jax.tree.map(
                lambda p: jnp.zeros_like(p, dtype=jnp.promote_types(p.dtype, jnp.float32)), params
            ),
            inner=inner.init(params),
            rho=jnp.asarray(rho or 0, jnp.float32),
            residual=init_exchange(codec, params),
            metrics=metrics | ({} if every == 1 else first_branch("consensus_admm")),
            round_sums=jnp.zeros(len(RoundSums._fields), jnp.float32),
            chosen=init_penalty() if rho is None else None,
        )

    def update(
        updates: PyTree, state: ConsensusADMMState, params: PyTree, wire: Wire, **extra: Any
    ) -> tuple[PyTree, ConsensusADMMState]:
        inner_update = functools.partial(inner.update, wire=wire, **extra)
        # XLA updates the parameters in place only if the whole backward pass has read them.
        updates = jax.lax.optimization_barrier(updates)
        frozen = jax.tree.map(lambda _: False, params)
        if has_masks(state.inner):
            frozen = find_frozen(inner_update, updates, state.inner, params)

        def take_local_step(state: ConsensusADMMState, params: PyTree) -> _LocalStep:
            has_trace = bool(optax.tree.get_all_with_path(state.inner, "trace"))
            share = state.chosen.explicit_share(has_trace) if state.chosen else 1
            add_penalty = functools.partial(_add_penalty, state.rho, share)
            gradients = jax.tree.map(add_penalty, updates, params, state.z, state.dual)
            moves, inner_state = inner_update(gradients, state.inner, params)
            return _LocalStep(gradients, moves, optax.apply_updates(params, moves), inner_state)

        def continue_round(old: _Iterate, local: _LocalStep) -> _Iterate:
            return _Iterate(old.state._replace(inner=local.inner_state), local.moves, local.x)

        def end_round(old: _Iterate, local: _LocalStep) -> _Iterate:
            new = update_consensus(old.state, local, frozen, wire)
            if not starts_from_z(state.inner, params):
                return _Iterate(new, local.moves, local.x)
            return _Iterate(new, updates_to(new.z, old.x, local.moves), new.z)

        steps: jax.Array = optax.safe_increment(state.steps)
        state = state._replace(steps=steps, metrics={name: state.metrics[name] for name in METRICS})
        (new, moves, x), taken = _step(
            take_local_step, continue_round, end_round, every, state, params
        )
        new = new._replace(metrics=new.metrics | taken)
        # Passing the new parameters directly saves a pass over them. It also makes them bitwise
        # equal to z after a round, so evaluation does not need to average them.
        note_new_params(wire, moves, x)
        return moves, new

    def get_relaxation(state: ConsensusADMMState) -> ArrayLike:
        if over_relaxation is None and state.chosen is not None:
            return 1 + state.chosen.extra_relaxation
        return relaxation

    def find_distance(state: ConsensusADMMState, x: PyTree) -> PyTree:
        """Returns ``v + u - z``, which the workers average."""
        distance = functools.partial(_distance, get_relaxation(state))
        return jax.tree.map(distance, x, state.z, state.dual)

    def move_consensus(z: PyTree, mean: PyTree, penalty: jax.Array, num_workers: int) -> PyTree:
        z = optax.apply_updates(z, mean)
        if prox is None:
            return z
        # Until rho has been measured it is 0, and only a constraint has an effect.
        return prox(z, jnp.where(penalty > 0, 1 / (num_workers * penalty), 0))

    def finish(state: ConsensusADMMState, x: PyTree) -> PyTree:
        old = jax.tree.map(lambda copies: copies[0], state.z)
        mean = jax.tree.map(lambda copies: copies.mean(0), jax.vmap(find_distance)(state, x))
        new = move_consensus(old, mean, state.rho[0], len(state.rho))
        # A weight that no worker has moved may be frozen, and then prox must not change it.
        return jax.tree.map(lambda x, old, new: jnp.where((x == old).all(), old, new), x, old, new)

    def update_consensus(
        state: ConsensusADMMState, local: _LocalStep, frozen: PyTree, wire: Wire
    ) -> ConsensusADMMState:
        """Ends a round with one exchange: updates z, then rho, the dual and the metrics."""
        num_workers = jax.lax.axis_size(axis)
        num_sent = 3 if state.chosen is None else 4  # only the choice of rho needs the spread
        x, own_sums = local.x, state.round_sums[:num_sent]
        if state.chosen is not None:
            # On GPUs, a kernel that also computed these sums could not update x in place.
            local = jax.lax.optimization_barrier(local)
            rate_sums = sum_terms(rate_terms, 3, local.moves, local.gradients)
            # This barrier frees the gradients and the updates before the exchange needs memory.
            x, own_sums = jax.lax.optimization_barrier((local.x, jnp.append(own_sums, rate_sums)))
        cargo = PiggybackedMetrics(mark_varying(own_sums, axis), axis)
        wire = dataclasses.replace(wire, cargo=None if adaptive else cargo)
        distance = find_distance(state, x)
        mean, residual = exchange_mean(
            distance, state.residual, axis, codec, topology, wire, is_round=every != 1
        )
        means, rate_means = jnp.split(cargo.means(), [num_sent])
        totals = get_totals(means, state.round_sums, axis)
        z = move_consensus(state.z, mean, state.rho, num_workers)
        # Neither prox nor a codec's error may change what the inner optimizer freezes.
        z = jax.tree.map(lambda keep, old, new: old if keep else new, frozen, state.z, z)

        new_rho, chosen = state.rho, state.chosen
        keep = add = jnp.ones_like(state.rho)
        if chosen is not None:
            new_rho, chosen = choose_penalty(
                chosen, state.rho, num_workers * rate_means, totals, int(every), num_workers
            )
            # Rescale the old dual to preserve rho * u. This round's increment uses the smaller rho.
            # The old one is far too large if the learning rate has jumped, and a larger one than
            # z has used would amplify the mean of the duals.
            keep = jnp.where(new_rho > 0, state.rho / new_rho, 0)
            add = jnp.where(state.rho > 0, jnp.minimum(keep, 1), 1)
        add_to_dual = functools.partial(_add_to_dual, keep, add, get_relaxation(state))
        dual = jax.tree.map(add_to_dual, state.dual, x, z, state.z)

        round_sums = sum_round(x, z, dual, state.z)
        # The condition is never true. XLA overwrites the old z and x only with values that depend
        # on their last readers, the sums; otherwise it copies them in every step between rounds.
        is_negative = claim_equal(round_sums.max() < 0, axis)
        z = jax.tree.map(functools.partial(jnp.where, is_negative, 0), z)
        if adaptive:
            totals = get_totals(jax.lax.pmean(round_sums[:num_sent], axis), round_sums, axis)
        num_elements = num_workers * optax.tree.size(z)
        metrics = compute_residuals(
            totals, state.rho, num_elements, absolute_tolerance, relative_tolerance
        )
        if adaptive:
            squares = totals.primal, totals.moved, jnp.maximum(totals.x, totals.z), totals.dual
            factor = penalty_factor(*map(jnp.sqrt, squares))
            # After convergence residuals may be 0, and rho would change without bound.
            factor = jnp.where(metrics["admm_converged"] > 0, 1.0, factor)
            new_rho = state.rho * factor
            dual = jax.tree.map(lambda u: u / factor, dual)
        metrics = {k: jnp.where(totals.ended > 0, x, state.metrics[k]) for k, x in metrics.items()}
        metrics["admm_rho"] = new_rho
        inner_state = inner.init(x) if restart_inner else local.inner_state
        return ConsensusADMMState(
            state.steps, z, dual, inner_state, new_rho, residual, metrics, round_sums, chosen
        )

    settings = {
        "rho": rho,
        "every": every,
        "prox": prox,
        "over_relaxation": relaxation,
        "adaptive": adaptive,
        "restart_inner": restart_inner,
        "from_consensus": from_consensus,
        "codec": codec,
        "topology": topology,
    }
    convert = functools.partial(
        resume_admm, rho=rho, every=every, adaptive=adaptive, has_prox=prox is not None
    )

    def describe_penalty(state: ConsensusADMMState, params: PyTree) -> GivenPenalty | None:
        if rho is None:
            return None
        return GivenPenalty(
            inner=inner,
            rho=float(rho),
            every=int(every),
            over_relaxation=float(relaxation),
            adaptive=adaptive,
            restart_inner=restart_inner,
            from_consensus=starts_from_z(state.inner, params),
            absolute_tolerance=float(absolute_tolerance),
            relative_tolerance=float(relative_tolerance),
        )

    description = AdmmDescription(
        "consensus_admm",
        "weights",
        is_optimizer=True,
        period=every,
        result="z",
        finish=finish,
        settings=settings,
        convert=convert,
        notes=(NOTE_ON_DEFAULTS,) if rho is None else (),
        describe_penalty=describe_penalty,
        prox=prox,
    )
    method = transformation("consensus_admm", axis, init, update, needs_params=True)
    return described(method, description)


def _step(
    take_local_step: Callable[[ConsensusADMMState, PyTree], _LocalStep],
    continue_round: _Finish,
    end_round: _Finish,
    every: int,
    state: ConsensusADMMState,
    params: PyTree,
) -> tuple[_Iterate, dict[str, jax.Array]]:
    """Takes a local step, and ends the round if it is due; also returns the branch's metric."""
    old, is_due = _Iterate(state, None, params), state.steps % every == 0
    if every == 1:
        return end_round(old, take_local_step(state, params)), {}
    cached = jax.jit(take_local_step, inline=True)  # JAX traces it only once for both branches
    # A given rho needs no gradients in the round. As operands, they would only enlarge its memory.
    if state.chosen is None or not is_memory_bound(cached.trace(state, params).jaxpr):
        local = take_local_step(state, params)
        # The barrier makes XLA finish reading z and the dual, which it can then update in place.
        x, inner_state = jax.lax.optimization_barrier((local.x, local.inner_state))
        local = local._replace(x=x, inner_state=inner_state)
        branches = lambda: continue_round(old, local), lambda: end_round(old, local)
        return choose("consensus_admm", is_due, branches)

    # A conditional's operands are stored in memory. With the local step inside both branches, only
    # the end of a round stores its gradients and updates, which it needs to choose rho.
    def after_local_step(finish: _Finish) -> Callable[[], _Iterate]:
        return lambda: finish(old, cached(old.state, old.x))

    branches = after_local_step(continue_round), after_local_step(end_round)
    return choose("consensus_admm", is_due, branches)


@jax.jit  # JAX traces and lowers these functions on one leaf only once for each shape.
def _add_penalty(
    rho: jax.Array, share: ArrayLike, g: jax.Array, x: jax.Array, z: jax.Array, u: jax.Array
) -> jax.Array:
    """Returns the gradient of the local problem, which has this share of the penalty."""
    return (g + rho * (share * (x - z) + u)).astype(g.dtype)


@jax.jit
def _distance(a: ArrayLike, x: jax.Array, z: jax.Array, u: jax.Array) -> jax.Array:
    """Returns ``v + u - z``, which decreases during training, and with it a codec's error."""
    return a * (x.astype(u.dtype) - z) + u


@jax.jit
def _add_to_dual(keep: jax.Array, add: jax.Array, a: ArrayLike, *leaves: jax.Array) -> jax.Array:
    """Returns ``keep u + add (v - z)``, for ``v = a x + (1 - a) z_old``."""
    u, x, z, z_old = (leaf.astype(leaves[0].dtype) for leaf in leaves)
    # No term is shared with the distance that was sent, which XLA would otherwise keep in memory.
    return keep * u + add * ((x - z) + (1 - a) * (z_old - x))
