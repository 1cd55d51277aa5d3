"""The reasons why ``jdml.value_and_grad`` leaves a loss to JAX, instead of recording it.

Inside ``jdml.jit``, a loss is normally recorded, so that it can be rewritten before it is
differentiated. Messages tell the user why one was not. The reason travels in a named scope around
JAX's gradient, so it stays with the equations when JAX caches or replays their trace.
"""

from typing import Self

from jax.extend.core import JaxprEqn


class RecordingObstacle(str):
    """The name of the scope around an unrecorded gradient. ``reason`` is a clause for messages."""

    reason: str

    def __new__(cls, reason: str) -> Self:
        name = super().__new__(cls, "jdml_unrecorded_gradient")  # Operations' names stay short.
        name.reason = reason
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
        if isinstance(scope.name, RecordingObstacle):
            return scope.name.reason
    return ""
