"""Inspects the calls of ``jdml.load`` in the function that ``step.init`` traces to create a state.

In that trace, each load of pretrained weights is one equation, and has not read them yet.
"""

from collections.abc import Sequence

from jax.extend.core import Jaxpr, JaxprEqn, Var
from jax.sharding import NamedSharding

from jdml.custom_step.options import CALLER
from jdml.custom_step.signature import ProgramSignature
from jdml.runtime.warn import warn_once_per_job
from jdml.runtime.warning_categories import NoEffectWarning
from jdml.tracing.dataflow import find_needed_equations
from jdml.tracing.walk import Atom, source_line
from jdml.weights.loading.primitive import load_p


def find_loads(equations: Sequence[JaxprEqn]) -> list[JaxprEqn]:
    """Returns the equations that stand for a load."""
    return [equation for equation in equations if equation.primitive is load_p]


def check_loads_are_used(jaxpr: Jaxpr) -> None:
    """Refuses a load whose result is dropped, as by a user who expects it to work in place."""
    needed = find_loads(find_needed_equations(jaxpr.eqns, jaxpr.outvars))
    for equation in find_loads(jaxpr.eqns):
        if equation not in needed:
            raise ValueError(
                f"{CALLER}: the state does not use the result of jdml.load at "
                f"{source_line(equation)}. It returns a new model, so write model = jdml.load(...)."
            )


def find_loaded_shardings(jaxpr: Jaxpr, state: Sequence[Atom]) -> dict[int, NamedSharding]:
    """Returns index → sharding, for the arrays of the state to which their load gives one."""
    by_variable = {}
    for equation in find_loads(jaxpr.eqns):
        for position, sharding in equation.params["load"].shardings.items():
            by_variable[equation.outvars[position]] = sharding
    shardings = {}
    for index, atom in enumerate(state):
        if isinstance(atom, Var) and atom in by_variable:
            shardings[index] = by_variable[atom]
    return shardings


def warn_of_other_meshes(jaxpr: Jaxpr, signature: ProgramSignature) -> None:
    """Warns of a load's ``mesh=`` and ``specs=``, which apply only on the step's own mesh."""
    is_given = signature.mesh.chosen_by == "user"
    for equation in find_loads(jaxpr.eqns):
        layout = equation.params["load"].layout
        if layout is None:
            continue
        if not is_given or layout.user.mesh.shape != signature.user_mesh.mesh.shape:
            warn_once_per_job(
                f"{CALLER}: the load at {source_line(equation)} reads into the step's layout, so "
                f"its mesh= and specs= have no effect. Remove them, or pass that mesh to {CALLER}.",
                NoEffectWarning,
            )
