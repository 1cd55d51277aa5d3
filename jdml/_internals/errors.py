"""Recognizes the errors of JAX, XLA and the frameworks that have no class of their own.

If a release changes a text, the error is no longer recognized, and reaches the user as it is. This
module does not import JAX.
"""

import enum
import re
from collections.abc import Container


class Failure(enum.Enum):
    """A kind of error, by a regular expression for its text."""

    # XLA passes its status to Python only as text.
    DEADLINE = r"DEADLINE_EXCEEDED"
    BARRIER_DEADLINE = r"DEADLINE_EXCEEDED|timed out"
    EXHAUSTED = r"RESOURCE_EXHAUSTED"
    # XLA's allocator; and CUDA, cuBLAS, cuDNN and NCCL, which allocate beside it.
    ALLOCATION = r"(?i)RESOURCE_EXHAUSTED: .*(allocat|memory|hbm)|out.of.memory|STATUS_ALLOC_FAILED"

    # After these two a function is traced in another way, which for other errors could hide a bug.
    NEEDS_EXPLICIT_AXES = r"axis names that are of type Auto|not under a mesh context|Explicit"
    AXIS_NOT_FREE = r"Resource axis|spmd_axis_name"

    # These only choose the words of an error that is raised anyway.
    CONSTRAINS_VMAPPED_AXIS = r"spmd_axis_name"
    CONSTRAINS_MAPPED_AXIS = (  # unless jdml's constrain has explained it already
        r"^(?!constrain)(?s:.*)(appear in with_sharding_constraint|Auto axes.*Manual|a manual axes)"
    )
    BRANCHES_VARY_UNEQUALLY = r"branches must have equal output(?s:.*)(manual|varying).* ax[ei]s"
    BRANCH_OF_OPTAX = r"_fun is \S+ at .*[/\\]optax[/\\]"
    SHAPE_OF_VARYING = r"^ManualAxisType\(varying"
    CLOSES_OVER_EXPLICIT = r"Closing over inputs to shard_map"
    LACKS_LOSS_VALUE = r"'value'"
    OLD_EQUINOX_STATE = r"old state"
    INDIVISIBLE = r"evenly divide"
    TRACED_STATIC_ARGUMENT = r"(?s)Non-hashable static arguments.*Tracer"

    def matches(self, error: BaseException | str) -> bool:
        """Whether the error, or this line of it, is of this kind."""
        return re.search(self.value, str(error)) is not None


def is_of_unbound_axis(error: BaseException | None) -> bool:
    """Whether the error comes from a collective outside of any map over its axis."""
    if error is None:
        return False
    # Python's own NameError, as for a misspelled variable, has that variable's name.
    is_from_jax = type(error) is NameError and error.name is None
    return is_from_jax or is_of_unbound_axis(error.__cause__)


def unbound_axis(error: BaseException | None) -> str | None:
    """For a message, the axis of such an error."""
    if error is None:
        return None
    found = re.search(r"unbound axis name: (\w+)", str(error))
    return found[1] if found else unbound_axis(error.__cause__)


def late_processes(error: BaseException) -> list[str]:
    """For a message, the processes that have missed a barrier."""
    found = re.search(r"timed out task names:\s*([\d\s,]+)", str(error))
    return found[1].split() if found else []


def place_of_branch(error: BaseException) -> str:
    """For a message, `` at file:line`` of the branch that a ``jax.lax.cond`` has refused."""
    found = re.search(r"_fun is \S+( at .*)", str(error))
    return found[1] if found else ""


def is_of_varying_types(error: BaseException) -> bool:
    """For a message, whether a ``shard_map`` could not tell over which axes a value varies."""
    # JAX 0.10 lets an internal error through in place of this ValueError.
    return "varying manual axes" in str(error) or type(error).__name__ == "_RepError"


def rejected_option(error: BaseException, names: Container[str]) -> tuple[str, str] | None:
    """The option among ``names`` that the compiler's error is about, and the reason that it gives.

    XLA says "No such compile option: 'NAME'", or "While setting option NAME, 'x' is not a valid
    bool value". Only the name is looked for, because a plugin such as libtpu has its own texts.
    """
    reason = str(error).partition("\n")[0].removeprefix("INVALID_ARGUMENT: ")
    # A name that a user has mistyped may have any characters.
    words = re.findall(r"option: '(.*)'", reason) + re.findall(r"\w+", reason)
    return next(((word, reason) for word in words if word in names), None)


def missing_bytes(error: BaseException) -> int | None:
    """By how much a program is too large for a TPU, if the compiler says it."""
    found = re.search(r"Exceeded hbm capacity by ([\d.]+)([KMGT]?)", str(error))
    return int(float(found[1]) * 1024 ** ["", *"KMGT"].index(found[2])) if found else None
