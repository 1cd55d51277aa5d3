"""The trees in which a compiled program takes its arguments and gives its results."""

from typing import Any

import jax


def with_state_as_list(compiled: jax.stages.Compiled) -> Any:
    """The same executable, whose first argument and first result are lists of leaves.

    Returns None for a program on values that are no arrays, whose types JAX keeps in further trees.
    """
    call = compiled._params
    if call.is_high:
        return None
    (state, *others), keywords = compiled.args_info
    arguments = (jax.tree.leaves(state), *others), keywords
    given: Any = compiled.out_tree
    new_state, *results = given.unflatten(range(given.num_leaves))
    out_tree = jax.tree.structure((jax.tree.leaves(new_state), *results))
    return jax.stages.Compiled(
        call.executable, call.const_args, arguments, out_tree, call.no_kwargs
    )
