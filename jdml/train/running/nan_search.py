"""Searches the loss, the gradients and the new model state of one Trainer step for a NaN.

``Trainer.find_nan`` and ``jax_debug_nans`` call it for each suspect step. ``NanSearch`` finds the
line that made the NaN; this module supplies the function to search, and names for its inputs.
"""

import jax

from jdml._typing import PyTree
from jdml.sharding.paths import leaves_with_paths
from jdml.sharding.user_mesh.explicit import on_auto_axes
from jdml.step.call.nans import NanReport, NanSearch, Symptom, Tags
from jdml.train.state import TrainState
from jdml.train.step.function import UpdateFunction
from jdml.train.step.train_step import TrainStep

# One for each result of `UpdateFunction.plain_gradients`, in its order.
_SYMPTOMS = (
    Symptom("the loss is not finite."),
    Symptom(
        "the loss is finite, but the gradient of {path} is not.",
        hint="A derivative can be infinite where its function is finite, as that of sqrt or a "
        "norm at 0, and jnp.where hides a NaN only from the loss. Make the input safe.",
    ),
    # An infinity in the state may be intentional.
    Symptom("the model's new state {path} holds a NaN.", infinities=False),
)


class StepSearch:
    """A callable that analyzes ``(state, batch)`` without training. Every process must call it."""

    def __init__(self, step: TrainStep) -> None:
        self._step = step
        self._search = NanSearch(_SYMPTOMS)
        self._jitted = jax.jit(self._track, static_argnums=0)

    def __call__(self, state: TrainState, batch: PyTree) -> NanReport:
        step = self._step
        program = step.jitted_for(batch).function
        arguments = batch, state._replace(opt_state=()), step.frozen
        with on_auto_axes(step.mesh, arguments, explicit=True) as arguments:
            report = self._search.report(lambda: self._jitted(program, *arguments))
        return report or NanReport("the loss and all gradients are finite", is_found=False)

    def _track(
        self,
        program: UpdateFunction,
        batch: PyTree,
        state: TrainState,
        frozen: tuple[jax.Array, ...],
    ) -> Tags:
        """Traces the gradient computation, while tracking where values stop being finite."""
        inputs = {
            "the batch": batch,
            "the weight": program.layout.join(state.params, frozen),
            "the state": state.model_state,
        }
        name_by_id = {}
        for kind, tree in inputs.items():
            for path, array in leaves_with_paths(tree):
                name_by_id[id(array)] = kind if array is tree else f"{kind} {path!r}"
        arguments = batch, state, frozen
        names = [name_by_id.get(id(array), "") for array in jax.tree.leaves(arguments)]
        return self._search.track(program.plain_gradients, arguments, names)
