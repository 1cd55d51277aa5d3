"""Refuses a loss that updates model state among its parameters, because the step would drop that.

An example is BatchNorm's running mean, or an NNX random counter, in the ``params`` of a loss. Such
state is harmless as long as the loss does not update it, as with a model in evaluation mode.
``LossCaller`` and ``OptaxTask`` run this check in a step's first trace.
"""

import itertools
import math
from collections.abc import Callable, Sequence

import jax
from flax import nnx
from jax.extend.core import JaxprEqn

from jdml._typing import PyTree
from jdml.sharding.paths import leaves_with_paths
from jdml.tracing.dataflow import NO_LABELS, Labels, propagate_labels
from jdml.tracing.primitives import get_primitive_name
from jdml.tracing.walk import get_shape

_BATCH: Labels = frozenset({"depends on the batch"})
_STATISTIC = "batch statistics would never be updated"
_STREAM = "dropout would repeat its mask"
_SPLIT = (
    "Split such state off, as with nnx.split(model, nnx.Param, ...), and pass it as model_state."
)


def find_state_in_params(params: PyTree) -> dict[str, str]:
    """Maps the path of each batch statistic and random counter to the effect of a lost write."""
    found = {}
    for path, box in leaves_with_paths(params, is_leaf=lambda x: isinstance(x, nnx.Variable)):
        if not jax.tree.leaves(box):  # a frozen variable
            continue
        if isinstance(box, nnx.RngCount):
            found[path] = _STREAM
        elif isinstance(box, nnx.BatchStat) or "/batch_stats/" in f"/{path}":
            found[path] = _STATISTIC
    return found


def check_no_lost_writes(
    caller: str,
    loss: Callable[..., PyTree],
    state: dict[str, str],
    arguments: Sequence[PyTree],
    remedy: str = _SPLIT,
) -> None:
    """Raises ``ValueError`` if the loss draws from a random stream, or updates a statistic.

    Args:
      caller: The prefix of the message.
      loss: A function of ``(params, model_state, batch, key)``.
      state: The result of :func:`find_state_in_params`.
      arguments: The arguments of ``loss``.
      remedy: The end of the message.
    """
    jaxpr = jax.make_jaxpr(loss)(*arguments)
    params, model_state, batch, key = arguments
    paths = [path for path, _ in leaves_with_paths(params)]
    labels: list[Labels] = [frozenset({path}) if path in state else NO_LABELS for path in paths]
    labels += [NO_LABELS for _ in jax.tree.leaves(model_state)]
    labels += [_BATCH for _ in jax.tree.leaves(batch)]
    labels += [NO_LABELS for _ in jax.tree.leaves(key)]
    sizes = {path: leaf.size for path, leaf in leaves_with_paths(params) if path in state}
    updated: set[str] = set()

    def record_updates(equation: JaxprEqn, operands: list[Labels]) -> None:
        """Looks for a running mean: the sum of an old statistic and one of the batch."""
        if get_primitive_name(equation) != "add":
            return
        size = math.prod(get_shape(equation.outvars[0]))
        for old, new in itertools.permutations(operands):
            if new >= _BATCH and not old >= _BATCH:
                updated.update(path for path in sizes if path in old and sizes[path] == size)

    used = NO_LABELS.union(*propagate_labels(jaxpr, labels, record_updates))
    for path, effect in state.items():
        # Any use of a random counter advances it. BatchNorm in training mode updates its
        # statistics, but its results do not depend on them.
        is_lost = path in used if effect == _STREAM else path in updated and path not in used
        if is_lost:
            raise ValueError(
                f"{caller}: the loss updates {path!r} among its parameters, which the step cannot "
                f"keep, so {effect}. {remedy}"
            )
