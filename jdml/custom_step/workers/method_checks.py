"""Checks for distributed training methods, such as ADMM, that ``jdml.jit`` steps misuse.

The checks cover a method's position in the chain, and whether ``step.init`` has found its state. To
find the position, the step is traced with a *stub* in place of each method, which only marks the
updates that pass through it.
"""

import itertools
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp

from jdml._typing import PyTree
from jdml.aggregate.description import MethodDescription, PlacedMethod, recording_updates
from jdml.custom_step.options import CALLER
from jdml.custom_step.signature import ProgramSignature
from jdml.custom_step.workers.loss_collectives import has_stubs
from jdml.custom_step.workers.step_slices import evaluate_with_gradient
from jdml.runtime.warn import warn_once_per_job
from jdml.runtime.warning_categories import NoEffectWarning
from jdml.sharding.mesh import WORKERS
from jdml.step.build.workers.chain_order import check_order
from jdml.tracing.call import make_zeros


def check_methods(signature: ProgramSignature, initialized: Sequence[PlacedMethod]) -> set[int]:
    """Checks the methods of a step with workers, given those that ``step.init`` has initialized.

    Returns:
      The indices of the parameters for which the step overrides a method's result, for example by a
      projection; see ``jdml.step.build.workers.result_flow``.
    """
    with recording_updates() as called_methods:
        overridden = check_step_order(signature)
    names_with_state = {placed.description.name for placed in initialized if placed.path}
    for method in called_methods:
        if method.name not in names_with_state:
            _report_missing_state(method)
    return overridden


def _report_missing_state(method: MethodDescription) -> None:
    problem = f"{CALLER}: the state of {method.name} was not found"
    remedy = "Initialize the optimizer in the function that you pass to init, outside of jit."
    # `step.consensus` reads the first two fields, and restoring a checkpoint the other two.
    if method.result or method.model_weight:
        raise ValueError(f"{problem}, but the trained model is computed from it. {remedy}")
    if method.convert or method.sliced:
        warn_once_per_job(
            f"{problem}, so a resumed run cannot adapt it to new settings. {remedy}",
            NoEffectWarning,
        )


def check_step_order(signature: ProgramSignature) -> set[int]:
    """Raises ``ValueError`` if a method is on the wrong side of the optimizer in the Optax chain.

    ``check_order`` expects a chain, so the step is wrapped as a function from its gradients to its
    new parameters. ``analysis.successors`` maps each argument to the result with its new value.

    Returns:
      The overridden parameters, as :func:`check_methods` does.
    """
    analysis = signature.layout.analysis
    num_workers = signature.mesh.value.shape[WORKERS]
    types = analysis.trace.jaxpr.in_avals
    updated_params = [index for index in analysis.successors if index in analysis.params]
    mesh = signature.layout.mesh.value if signature.sets_mesh else None
    overridden: set[int] = set()

    def chain(
        gradient: jax.Array, params: dict[int, Any], state: dict[int, Any]
    ) -> tuple[PyTree, PyTree]:
        leaves = make_zeros(list(types))
        for index, leaf in (params | state).items():
            leaves[index] = leaf
        with has_stubs("markers"):
            step = analysis.step.trace(types, mesh).jaxpr
        results = evaluate_with_gradient(step, gradient, *leaves)
        new_params = [results[analysis.successors[index]] for index in updated_params]
        return new_params, {index: results[analysis.successors[index]] for index in state}

    def check() -> None:
        params = {index: types[index] for index in analysis.params}
        state = {index: types[index] for index in analysis.successors if index not in params}
        gradient = jnp.zeros(())
        is_overridden = check_order(CALLER, chain, gradient, params, state, num_workers > 1)
        overridden.update(itertools.compress(updated_params, is_overridden))

    with jax.set_mesh(None):  # The trace only binds the workers' axis.
        jax.make_jaxpr(check, axis_env=[(WORKERS, num_workers)])()
    return overridden
