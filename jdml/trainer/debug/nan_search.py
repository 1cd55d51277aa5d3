"""Finds the origin of a NaN in one step's forward and backward pass, and writes the report.

The step runs under ``NanTracker``, which gives each non-finite element an integer *tag* that
identifies the operation that produced it. Smaller tags mean earlier operations. The loss is checked
first, then the gradients, and then the new model state.
"""

import dataclasses
import warnings

import jax

from jdml._typing import PyTree
from jdml.runtime.printable import for_print
from jdml.sharding.multihost.arrays import to_host
from jdml.sharding.paths import leaves_with_paths
from jdml.sharding.user_mesh.explicit import call_on_auto_axes
from jdml.tracing.nan_origins import FINITE, NanSite, NanTracker, min_tag
from jdml.train import TrainState, TrainStep
from jdml.train.running.skips import FLOAT16_ADVICE
from jdml.train.step.program import StepProgram

_HINTS = {
    "gather": "An index is out of bounds, such as a label or a token.",
    "log": "Its argument is zero or negative.",
}


@dataclasses.dataclass(frozen=True, repr=False)
class NanReport:
    """The result of :meth:`jdml.Trainer.find_nan`; it is true if something is not finite.

    Attributes:
      text: The description of the result.
      is_found: Whether a NaN or an infinity was found.
      line: The ``file:line`` of the first operation that leads to it; empty if none is to blame.
    """

    text: str
    is_found: bool = True
    line: str = ""

    def __bool__(self) -> bool:
        return self.is_found

    def __str__(self) -> str:
        return for_print(self.text)

    __repr__ = __str__


class NanSearch:
    """A callable that analyzes ``(state, batch)`` without training. Every process must call it."""

    def __init__(self, step: TrainStep) -> None:
        self._step, self._tracker = step, NanTracker()
        self._jitted = jax.jit(self._compute_tags, static_argnums=0)

    def __call__(self, state: TrainState, batch: PyTree) -> NanReport:
        step, state = self._step, state._replace(opt_state=())
        program = step.jitted_for(batch).program
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", UserWarning)  # The real step has already warned.
            loss_tag, gradient_tags, state_tags = call_on_auto_axes(
                lambda *xs: to_host(self._jitted(program, *xs)),
                step.mesh,
                state,
                batch,
                step.frozen,
                explicit=True,
            )
        if loss_tag != FINITE:
            return self._report("the loss is not finite", int(loss_tag))
        path = min(gradient_tags, key=gradient_tags.get)
        if gradient_tags[path] != FINITE:
            return self._report(
                f"the loss is finite, but the gradient of {path!r} is not",
                int(gradient_tags[path]),
                "A derivative can be infinite where its function is finite, as that of sqrt or a "
                "norm at 0, and jnp.where hides a NaN only from the loss. Make the input safe.",
            )
        for path, tag in state_tags.items():
            # Only NaNs count, because an infinity in the state may be intentional.
            if self._tracker.sites(int(tag))[0]:
                return self._report(f"the model's new state {path!r} holds a NaN", int(tag))
        return NanReport("the loss and all gradients are finite", is_found=False)

    def _compute_tags(
        self, program: StepProgram, state: TrainState, batch: PyTree, frozen: tuple[jax.Array, ...]
    ) -> PyTree:
        """Returns the smallest tag of the loss, and by path of each gradient and state array."""
        tracker = self._tracker
        inputs = {
            "the batch": batch,
            "the weight": program.layout.join(state.params, frozen),
            "the state": state.model_state,
        }
        names = {
            id(x): kind if x is tree else f"{kind} {path!r}"
            for kind, tree in inputs.items()
            for path, x in leaves_with_paths(tree)
        }
        arguments = batch, state, frozen
        trace = jax.make_jaxpr(program.plain_gradients, return_shape=True)
        jaxpr, shapes = trace(*arguments)
        tagged = [
            tracker.tag_array(x, NanSite(names.get(id(x), ""), is_input=True))
            for x in jax.tree.leaves(arguments)
        ]
        tags = [min_tag(x.tags) for x in tracker.run(jaxpr, tagged)]
        loss, *others = jax.tree.unflatten(jax.tree.structure(shapes), tags)
        return loss, *(dict(leaves_with_paths(x)) for x in others)

    def _report(self, symptom: str, tag: int, hint: str = "") -> NanReport:
        """Builds the report for a tag, which encodes the origins of a NaN and of an infinity."""
        nan, infinity = self._tracker.sites(tag)
        lines = [f"{symptom}.", *self._tracker.describe(tag)]
        first = infinity or nan
        assert first is not None
        # A matmul's sum can overflow to both +inf and -inf, and so produce a NaN directly.
        may_overflow = first is infinity or first.name in ("dot_general", "conv_general_dilated")
        if first.is_float16 and may_overflow and not first.is_input and first.name not in _HINTS:
            hint = FLOAT16_ADVICE
        lines += filter(None, (_HINTS.get(first.name), hint))
        return NanReport("\n  ".join(lines), line=first.line)
