"""The reasons why ``jdml.value_and_grad`` leaves a loss to JAX, instead of recording it.

Inside ``jdml.jit``, a loss is normally recorded, so that it can be rewritten before it is
differentiated. Messages tell the user why one was not. The reason travels in a named scope around
JAX's gradient, so it stays with the equations when JAX caches or replays their trace.
"""

import dataclasses

from jax.extend.core import JaxprEqn


class _ScopeName(str):
    """A scope's name that carries the reason as an attribute, to keep operations' names short."""

    reason: str


@dataclasses.dataclass(frozen=True)
class RecordingObstacle:
    """Why a loss is not recorded. ``reason`` is a clause for messages."""

    reason: str

    def as_scope(self) -> str:
        """Returns the name that marks the equations of such a gradient."""
        name = _ScopeName("jdml_unrecorded_gradient")
        name.reason = self.reason
        return name


NOT_REAL = RecordingObstacle("it is holomorphic, or with respect to integers or Python numbers")
READS_REF = RecordingObstacle("its loss closes over a jax.Ref that is no argument of the step")
RULE_WITH_REF = RecordingObstacle("a custom derivative in its loss takes a jax.Ref")
RULE_WITH_CLOSURE = RecordingObstacle(
    "a custom derivative in its loss closes over an array of the step, instead of taking it as an "
    "argument"
)


def describe_failed_gradient(error: Exception) -> RecordingObstacle:
    """Returns the obstacle for an error that a custom derivative raises once its loss is traced."""
    first_line = str(error).strip().partition("\n")[0].rstrip(".:")
    return RecordingObstacle(
        "a custom derivative in its loss fails when the loss is traced first, as in "
        f"jax.grad(jax.jit(loss)) ({type(error).__name__}: {first_line})"
    )


def read_obstacle(equation: JaxprEqn) -> str:
    """Returns the reason with which an equation is marked, or ``""``."""
    for scope in equation.source_info.name_stack.stack:
        if isinstance(scope.name, _ScopeName):
            return scope.name.reason
    return ""
