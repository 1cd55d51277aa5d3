"""Changes the pytree structure of a compiled program's arguments and results.

A training loop can then pass its state as a flat list, instead of flattening and unflattening a
large pytree in every step.
"""

from typing import Any

import jax


def with_state_as_list(compiled: jax.stages.Compiled) -> Any:
    """Rewraps an executable so that its first argument and first result are lists of leaves.

    Returns None if the program uses high-level (non-array) types, for which JAX stores additional
    pytree structures.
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
