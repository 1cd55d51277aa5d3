"""Turns a jaxpr rewrite into a transformation of Python functions.

The passes in ``jdml.rewrite`` operate on jaxprs, but a user's loss may also take Python values and
mutable Flax NNX modules. :func:`with_rewritten_jaxpr` handles these arguments for the passes.
"""

import functools
from collections.abc import Callable
from typing import Any, cast

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx
from jax.extend.core import Jaxpr, Var

from jdml._typing import PyTree
from jdml.runtime.warn import warn_once_per_job
from jdml.runtime.warning_categories import PerformanceWarning
from jdml.sharding.specs import is_node
from jdml.tracing.call import trace_call
from jdml.tracing.interpret import evaluate


def with_rewritten_jaxpr[Function: Callable[..., Any]](
    function: Function, rewrite: Callable[[Jaxpr, list[bool]], Jaxpr]
) -> Function:
    """Returns a function that traces ``function``, rewrites the jaxpr, and evaluates that.

    Only arrays are traced. Other arguments, and results that are known while tracing, stay Python
    values. Updates to NNX variables in the arguments are copied back to the caller's variables.

    Args:
      function: Any function whose first argument holds the weights.
      rewrite: ``(jaxpr, is_weight) -> jaxpr``; ``is_weight`` has an entry for each input, which
        is True if the input comes from the first argument.
    """

    @functools.wraps(function)
    def rewritten(*args: Any, **kwargs: Any) -> Any:
        leaves, structure = jax.tree.flatten((args, kwargs), is_leaf=is_node)
        nodes = {position: x for position, x in enumerate(leaves) if is_node(x)}
        graphdef, state = nnx.split(nodes, graph=True)
        arrays = {position: x for position, x in enumerate(leaves) if _is_array(x)}

        def pure(arrays: dict[int, Any], state: nnx.State) -> tuple[PyTree, nnx.State]:
            copies = nnx.merge(graphdef, state, copy=True)
            traced_leaves = {**dict(enumerate(leaves)), **arrays, **copies}
            args, kwargs = jax.tree.unflatten(structure, traced_leaves.values())
            results = function(*args, **kwargs)
            return results, find_changed_variables(state, nnx.state(copies, graph=True))

        call = trace_call(pure, arrays, state, trace_all_leaves=True)
        # The jaxpr's inputs are the leaves of `arrays`, then those of `state`. Both are keyed by
        # position in `leaves`, where the first argument comes first.
        num_weight_leaves = len(jax.tree.leaves(args[:1], is_leaf=is_node))
        is_weight = [
            position < num_weight_leaves
            for by_position in (arrays, state)
            for position in sorted(by_position)
            for _ in jax.tree.leaves(by_position[position])
        ]
        outputs = evaluate(rewrite(call.jaxpr, is_weight), call.inputs)
        # A jaxpr returns its literals as Python numbers.
        outputs = [x if isinstance(x, jax.Array) else jnp.asarray(x) for x in outputs]
        result, changed = call.rebuild(outputs)
        nnx.update(nodes, changed)
        return result

    return cast(Function, rewritten)


def with_optional_rewrite[Function: Callable[..., Any]](
    function: Function, rewrite: Callable[[Jaxpr], Jaxpr], benefit: str
) -> Function:
    """Like :func:`with_rewritten_jaxpr`, for a rewrite that only saves time, and so may fail."""
    return with_rewritten_jaxpr(function, lambda jaxpr, _: try_rewrite(rewrite, jaxpr, benefit))


def try_rewrite(rewrite: Callable[[Jaxpr], Jaxpr], jaxpr: Jaxpr, benefit: str) -> Jaxpr:
    """Returns ``rewrite(jaxpr)``, or else ``jaxpr`` with the warning "jdml cannot {benefit}"."""
    try:
        return rewrite(jaxpr)
    except Exception as error:
        reason = str(error).partition("\n")[0]
        message = f"jdml cannot {benefit}, so the step runs as written: {reason}"
        warn_once_per_job(message, PerformanceWarning)
        return jaxpr


def _is_array(x: Any) -> bool:
    return isinstance(x, jax.Array | np.ndarray)


def find_changed_variables(before: nnx.State, after: nnx.State) -> nnx.State:
    """Returns the variables in ``after`` that are new or were assigned different arrays."""

    def get_array_ids(variable: Var) -> list[int]:
        return [id(x) for x in jax.tree.leaves(variable)]

    old = {path: get_array_ids(variable) for path, variable in nnx.to_flat_state(before)}
    new = nnx.to_flat_state(after)
    return nnx.from_flat_state({path: x for path, x in new if get_array_ids(x) != old.get(path)})
