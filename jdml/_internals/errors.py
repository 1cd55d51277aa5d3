"""Recognizes errors from JAX, XLA and model libraries by text, where no exception type exists.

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
    KEY_EXISTS = r"ALREADY_EXISTS"
    EXHAUSTED = r"RESOURCE_EXHAUSTED"
    # XLA's allocator; and CUDA, cuBLAS, cuDNN and NCCL, which allocate beside it.
    ALLOCATION = r"(?i)RESOURCE_EXHAUSTED: .*(allocat|memory|hbm)|out.of.memory|STATUS_ALLOC_FAILED"

    # These trigger a retry with another way of tracing. Retrying after any other error could
    # hide a bug.
    NEEDS_EXPLICIT_AXES = r"(is|are) of type (AxisType\.)?Auto|not under a mesh context|Explicit"
    AXIS_NOT_FREE = r"Resource axis|spmd_axis_name"
    NEEDS_MESH = r"requires a non-empty mesh|context mesh cannot be empty|Please set a mesh"
    OTHER_MESH = r"(?s)[Cc]ontext mesh.* should match the|is not found in mesh|Mesh for all inputs"
    SHARDS_MAPPED_AXIS = r"must refer to an axis marked as manual"

    # These only select a better message for an error that is raised anyway.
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
    """Extracts the axis name from an "unbound axis name" error or its causes; None if absent."""
    if error is None:
        return None
    found = re.search(r"unbound axis name: (\w+)", str(error))
    return found[1] if found else unbound_axis(error.__cause__)


def missing_mesh_axis(error: BaseException) -> str | None:
    """Extracts the axis of a spec that JAX did not find in the mesh; None for other errors."""
    found = re.search(r"Resource axis: (\S+) of", str(error))
    return found[1] if found else None


def late_processes(error: BaseException) -> list[str]:
    """Extracts the ids of the processes that missed a barrier from its timeout error."""
    found = re.search(r"timed out task names:\s*([\d\s,]+)", str(error))
    return found[1].split() if found else []


def place_of_branch(error: BaseException) -> str:
    """Extracts `` at file:line`` for the branch that ``jax.lax.cond`` rejected; may be empty."""
    found = re.search(r"_fun is \S+( at .*)", str(error))
    return found[1] if found else ""


def is_of_varying_types(error: BaseException) -> bool:
    """Checks whether ``shard_map`` failed to infer the axes over which a value varies."""
    return "varying manual axes" in str(error)


def rejected_option(error: BaseException, names: Container[str]) -> tuple[str, str] | None:
    """The option among ``names`` that the compiler's error is about, and the reason that it gives.

    XLA says "No such compile option: 'NAME'", or "While setting option NAME, 'x' is not a valid
    bool value". Only the name is looked for, because a plugin such as libtpu has its own texts.
    """
    reason = str(error).partition("\n")[0].removeprefix("INVALID_ARGUMENT: ")
    # A name that a user has mistyped may have any characters.
    words = re.findall(r"option: '(.*)'", reason) + re.findall(r"\w+", reason)
    return next(((word, reason) for word in words if word in names), None)
