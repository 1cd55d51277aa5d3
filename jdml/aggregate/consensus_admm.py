"""Consensus ADMM: workers fit their own data, with a penalty for leaving a common model.

Without ``rho`` the penalty ρ follows from the inner optimizer's learning rate; see
:mod:`jdml.aggregate.admm_penalty`.

With ``adaptive=True`` it is adapted so that the primal and the dual residual decrease equally fast.
The primal residual has the unit of the parameters, and the dual residual that of their gradient.
Their ratio would therefore depend on the units of the data. To avoid this, each residual is divided
by the norm of its iterates, as in the stopping criterion.

References: Boyd et al., "Distributed Optimization and Statistical Learning via the Alternating
Direction Method of Multipliers", 2011, sections 3.3.1 and 3.4.1; Wohlberg, "ADMM Penalty Parameter
Selection by Residual Balancing", 2017.
"""

import functools
import math
from typing import Any

import jax
import jax.numpy as jnp
import optax

from jdml._checks import check_number
from jdml._typing import PyTree
from jdml.aggregate.admm_penalty import choose_penalty, init_penalty, measure
from jdml.aggregate.admm_state import ConsensusADMMState, resume_admm
from jdml.aggregate.description import MethodDescription, described
from jdml.aggregate.proximal import Proximal
from jdml.aggregate.transformation import if_due, transformation, updates_to
from jdml.communicate import Wire, exchange_mean, init_exchange
from jdml.communicate.branch import first_branch
from jdml.communicate.collectives.all_reduce import Axis, check_exchange
from jdml.communicate.compression import Compression
from jdml.communicate.frequency import check_every
from jdml.communicate.wire import note_new_params

RATIO = 10.0
"""The penalty changes if one relative residual is more than this many times the other one."""

NOTE_ON_DEFAULTS = (
    "consensus_admm chooses rho from the optimizer's updates (the metric admm_rho), and starts "
    "each round from the consensus"
)


def consensus_admm(
    inner: optax.GradientTransformation,
    axis: Axis,
    rho: float | None = None,
    every: int = 1,
    prox: Proximal | None = None,
    *,
    over_relaxation: float = 1.0,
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

    The result is the consensus model ``z``, which the last round has computed. A ``Trainer``
    evaluates and exports it. The workers' own parameters differ from it; the metric
    ``admm_primal`` measures by how much.

    Args:
      inner: Optax optimizer for the local problem.
      axis: The worker axis. ``update`` runs inside a ``shard_map`` in which it is manual.
      rho: Penalty > 0. With a large penalty the workers agree early; with a small one they first
        fit their own data. By default it is ``1 / (4 every rate)``, for the largest effective
        learning rate measured for ``inner`` so far, and 0 in the first round; the metric
        ``admm_rho`` has its value. That suits SGD, Adam and similar optimizers. With ``adaptive``,
        ``restart_inner`` or ``from_consensus=False``, which are for an ``inner`` that solves the
        local problem, the default is 1.
      every: Number >= 1 of inner steps in a round. More steps solve the local problem more
        accurately.
      prox: Proximal operator of g (``prox_l1(...)``, ``prox_l2(...)``, …); ``None``: g = 0.
      over_relaxation: a, in (0, 2); 1.5 to 1.8 often saves rounds. It does not affect the default
        of ``rho``.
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
        The fixed points are the same. Use it where a round is far from solving the local problem,
        as with neural networks. After a round all workers then hold ``z``. This is the default if
        ``rho`` is chosen automatically.

    State kept: the parameters, dual and inner state per worker; z, shared. 2 more copies of the
    parameters than the inner optimizer alone, 3 with error feedback. To choose ``rho``, a step
    holds two more temporary copies after its backward pass.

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
    check_number("consensus_admm", "over_relaxation", over_relaxation, above=0, below=2, hint=hint)
    check_number("consensus_admm", "absolute_tolerance", absolute_tolerance, most=math.inf)
    check_number("consensus_admm", "relative_tolerance", relative_tolerance, most=math.inf)
    check_exchange("consensus_admm", axis, codec, topology)
    inner = optax.with_extra_args_support(inner)
    may_start_from_z = from_consensus or rho is None

    def init(params: PyTree) -> ConsensusADMMState:
        metrics = dict.fromkeys(METRICS, jnp.zeros((), jnp.float32))
        metrics["admm_rho"] = jnp.asarray(rho or 0, jnp.float32)
        return ConsensusADMMState(
            steps=jnp.zeros((), jnp.int32),
            z=jax.tree.map(jnp.copy, params),  # the parameters' own buffers are donated
            dual=jax.tree.map(lambda p: jnp.zeros_like(p, dtype=_wide(p)), params),
            inner=inner.init(params),
            rho=jnp.asarray(rho or 0, jnp.float32),
            residual=init_exchange(codec, params),
            metrics=metrics | ({} if every == 1 else first_branch("consensus_admm")),
            chosen=init_penalty() if rho is None else None,
        )

    def update(
        updates: PyTree, state: ConsensusADMMState, params: PyTree, wire: Wire, **extra: Any
    ) -> tuple[PyTree, ConsensusADMMState]:
        # Every step applies the inner optimizer to the local problem, which gives the worker's
        # parameters x. The last step of a round then also runs round_.
        penalized_grads = jax.tree.map(
            lambda g, x, z, u: (g + state.rho * (x - z + u)).astype(g.dtype),
            updates,
            params,
            state.z,
            state.dual,
        )
        # The barrier makes XLA compute this once. Otherwise it would be recomputed at each use, and
        # z and the dual could not be updated in place.
        penalized_grads = jax.lax.optimization_barrier(penalized_grads)
        moves, inner_state = inner.update(penalized_grads, state.inner, params, wire=wire, **extra)
        steps: jax.Array = optax.safe_increment(state.steps)
        x = optax.apply_updates(params, moves)

        def round_() -> tuple[Any, ...]:
            """Ends a round: updates z, then the dual, then the residual metrics and rho.

            Returns:
              ``(state, start)``. ``start`` has the step's ``(updates, new parameters)``, from which
              the next round starts. It is ``()`` unless ``may_start_from_z``.
            """
            relaxed = x
            if over_relaxation != 1:
                relaxed = jax.tree.map(
                    lambda x, z: over_relaxation * x + (1 - over_relaxation) * z, x, state.z
                )
            # The distance to z decreases during training, and so does a codec's error on it. The
            # order of the terms differs from that of the dual below; otherwise XLA would keep this
            # sum in memory to use it again there.
            distance = jax.tree.map(
                lambda v, u, z: (v.astype(u.dtype) - z) + u, relaxed, state.dual, state.z
            )
            mean, residual = exchange_mean(
                distance, state.residual, axis, codec, topology, wire, is_round=every != 1
            )
            num_workers = jax.lax.axis_size(axis)
            z = jax.tree.map(lambda z, d: (z + d).astype(z.dtype), state.z, mean)
            if prox is not None:
                # Until rho has been measured it is 0, and only a constraint has an effect.
                z = prox(z, jnp.where(state.rho > 0, 1 / (num_workers * state.rho), 0))
            dual = jax.tree.map(lambda u, v, z: u + v - z, state.dual, relaxed, z)
            local_sums = [_squares(_difference(x, z)), _squares(x), _squares(dual)]
            if state.chosen is not None:  # the state of the automatic choice of rho
                local_sums += [*measure(moves, penalized_grads, x, z, state.z)]
            # One all-reduce serves the residuals (the first three sums) and the choice of rho.
            totals = jax.lax.psum(jnp.stack(local_sums), axis)
            metrics, norms = _residuals(
                totals[:3], z, state.z, state.rho, axis, absolute_tolerance, relative_tolerance
            )
            # The old z and x have now been read for the last time. The barrier lets XLA overwrite
            # them only afterwards; without it, XLA copies them in every step between two rounds.
            metrics, norms, z = jax.lax.optimization_barrier((metrics, norms, z))
            new_rho, chosen = state.rho, state.chosen
            if adaptive:
                # After convergence residuals may be 0, and rho would change without bound.
                factor = jnp.where(metrics["admm_converged"] > 0, 1.0, penalty_factor(*norms))
                new_rho = state.rho * factor
                dual = jax.tree.map(lambda u: u / factor, dual)
            if chosen is not None:
                z_change = norms[1]
                new_rho, chosen = choose_penalty(
                    chosen, state.rho, totals[3:], z_change, int(every), num_workers
                )
                # Rescale the old dual to preserve rho * u. This round's increment uses the new rho,
                # because the old rho is far too large if the learning rate has jumped.
                growth = jnp.where(new_rho > 0, (state.rho - new_rho) / new_rho, -1)
                dual = jax.tree.map(lambda new, old: new + growth * old, dual, state.dual)
            metrics["admm_rho"] = new_rho
            next_inner_state = inner.init(x) if restart_inner else inner_state
            new = ConsensusADMMState(
                steps, z, dual, next_inner_state, new_rho, residual, metrics, chosen
            )
            if not may_start_from_z:
                return new, ()
            start = updates_to(z, params, moves), z
            if chosen is not None and from_consensus is None:
                # In a run that was started when the default was a fixed rho, each worker continues
                # from its local parameters.
                start = optax.tree.where(chosen.is_used, start, (moves, x))
            return new, start

        metrics = {name: state.metrics[name] for name in METRICS}
        local_state = state._replace(steps=steps, inner=inner_state, metrics=metrics)
        without_exchange: tuple[Any, ...] = local_state, ((moves, x) if may_start_from_z else ())
        (new, start), branch_metrics = if_due(
            "consensus_admm", every, steps % every == 0, round_, without_exchange
        )
        new = new._replace(metrics=new.metrics | branch_metrics)
        if not may_start_from_z:
            return moves, new
        moves, x = start
        # Passing the new parameters directly makes them bitwise equal to z after a round, so
        # evaluation does not need to average them.
        note_new_params(wire, moves, x)
        return moves, new

    settings = {
        "rho": rho,
        "every": every,
        "prox": prox,
        "over_relaxation": over_relaxation,
        "adaptive": adaptive,
        "restart_inner": restart_inner,
        "from_consensus": from_consensus,
        "codec": codec,
        "topology": topology,
    }
    convert = functools.partial(
        resume_admm, rho=rho, every=every, adaptive=adaptive, has_prox=prox is not None
    )
    description = MethodDescription(
        "consensus_admm",
        "weights",
        is_optimizer=True,
        period=every,
        result="z",
        settings=settings,
        convert=convert,
        notes=(NOTE_ON_DEFAULTS,) if rho is None else (),
    )
    method = transformation("consensus_admm", axis, init, update, needs_params=True)
    return described(method, description)


METRICS = (
    "admm_primal",
    "admm_primal_tolerance",
    "admm_dual",
    "admm_dual_tolerance",
    "admm_rho",
    "admm_converged",
)


def _residuals(
    totals: jax.Array,
    z: PyTree,
    z_old: PyTree,
    rho: jax.Array,
    axis: Axis,
    absolute: float,
    relative: float,
) -> tuple[dict[str, jax.Array], tuple[jax.Array, ...]]:
    """Residual norms over all workers, and their tolerances (section 3.3.1 of the reference).

    ``totals`` are the sums over the workers of ``|x - z|²``, ``|x|²`` and ``|u|²``.

    Returns:
      The metrics, and the arguments of ``penalty_factor``.
    """
    num_workers = jax.lax.axis_size(axis)
    primal, norm_x, norm_u = jnp.sqrt(totals)
    root_k = math.sqrt(num_workers)
    distance = root_k * jnp.sqrt(_squares(_difference(z, z_old)))
    dual_residual = rho * distance
    norm = jnp.maximum(norm_x, root_k * jnp.sqrt(_squares(z)))
    size = sum(leaf.size for leaf in jax.tree.leaves(z))
    floor = math.sqrt(num_workers * size) * absolute
    primal_tolerance = floor + relative * norm
    dual_tolerance = floor + relative * rho * norm_u
    converged = (primal <= primal_tolerance) & (dual_residual <= dual_tolerance)
    metrics = {
        "admm_primal": primal,
        "admm_primal_tolerance": primal_tolerance,
        "admm_dual": dual_residual,
        "admm_dual_tolerance": dual_tolerance,
        "admm_converged": converged.astype(jnp.float32),
    }
    return metrics, (primal, distance, norm, norm_u)


def _squares(tree: PyTree) -> jax.Array:
    """f32, the squared norm of all leaves."""
    return sum(
        (jnp.sum(jnp.square(x.astype(jnp.float32))) for x in jax.tree.leaves(tree)),
        start=jnp.zeros((), jnp.float32),
    )


def _difference(a: PyTree, b: PyTree) -> PyTree:
    return jax.tree.map(lambda a, b: a.astype(_wide(a)) - b, a, b)


def _wide(x: jax.Array) -> Any:
    """The dtype of x, but at least f32."""
    return jnp.promote_types(x.dtype, jnp.float32)


def penalty_factor(
    primal: jax.Array, moved: jax.Array, size: jax.Array, dual: jax.Array
) -> jax.Array:
    """The factor for ρ: 2, 1/2 or 1. The scaled dual variable must be divided by it.

    The residuals are ``r = x - z`` and ``s = ρ (z - z_before)``. The relative residuals are
    ``|r| / max(|x|, |z|)`` and ``|s| / |ρ u|``, in which ρ cancels. Norms are over all workers.

    Args:
      primal: ``|x - z|``.
      moved: ``|z - z_before|``.
      size: ``max(|x|, |z|)``.
      dual: ``|u|``, of the scaled dual variable.
    """
    # Comparing products instead of quotients avoids division by 0.
    primal_side, dual_side = primal * dual, moved * size
    factor = jnp.where(
        primal_side > RATIO * dual_side, 2.0, jnp.where(dual_side > RATIO * primal_side, 0.5, 1.0)
    )
    # After convergence both residuals are rounding errors, and their ratio is meaningless.
    rounding = 100 * jnp.finfo(primal.dtype).eps * size
    return jnp.where(primal > rounding, factor, 1.0).astype(primal.dtype)
