"""Makes the backward pass recompute the hidden units of experts, for expert parallelism.

::

    y = experts(rows, kernels)                   # before
    y = jax.checkpoint(experts)(rows, kernels)   # after

The hidden units arise on the devices of the experts, in buffers whose number depends on the data. A
saved array would have to travel to the device of its token and back, which takes longer than
computing it again. Values and gradients are preserved up to rounding. A layer that is recomputed
anyway is left as it is.
"""

from jax.extend.core import ClosedJaxpr, JaxprEqn

from jdml._internals.equations import checkpoint_around
from jdml.rewrite.calls import Function, with_rewritten_jaxpr
from jdml.rewrite.ragged.support import has_custom_rules
from jdml.tracing.expert_regions import ExpertRegion, form_regions, is_routed_matmul
from jdml.tracing.inlining import InlinedJaxpr, rewrite_flat_scopes
from jdml.tracing.primitives import is_full_remat
from jdml.tracing.walk import open_jaxpr


def recompute_experts(loss_fn: Function) -> Function:
    """Returns ``loss_fn`` with a checkpoint around the grouped matmuls of each layer."""

    def rewrite(jaxpr: ClosedJaxpr, is_weight: list[bool]) -> ClosedJaxpr:
        return rewrite_flat_scopes(
            jaxpr,
            _add_checkpoints,
            is_routed_matmul,
            lambda _: False,
            skip=lambda x: is_full_remat(x) or has_custom_rules(x),
        )

    return with_rewritten_jaxpr(loss_fn, rewrite)


def _add_checkpoints(flat: InlinedJaxpr) -> list[JaxprEqn]:
    def wrap(region: ExpertRegion) -> JaxprEqn:
        equations = list(region.equations)
        return checkpoint_around(
            open_jaxpr(flat.source), region.invars, equations, region.outvars, prevent_cse=True
        )

    operations = form_regions(flat.equations, flat.outputs, admits_calls=True)
    return [wrap(x) if isinstance(x, ExpertRegion) else x for x in operations]
