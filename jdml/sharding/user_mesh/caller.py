"""Hides the mesh of ``jax.set_mesh`` from the planner, and restores it for the user's callbacks."""

import contextlib
import dataclasses
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from typing import Any

from jdml._internals.meshes import MeshContext
from jdml.sharding.user_mesh.explicit import with_axis_types
from jdml.sharding.user_mesh.methods import naming_data_axis
from jdml.sharding.user_mesh.roles import UserMesh

_callers_context: ContextVar[MeshContext | None] = ContextVar("callers_context", default=None)


def get_callers_context() -> MeshContext:
    """Returns the mesh that the user has set, even inside :func:`replacing_callers_mesh`."""
    return _callers_context.get() or MeshContext.current()


def is_callers_mesh_hidden() -> bool:
    """Checks whether this is inside :func:`replacing_callers_mesh`."""
    return _callers_context.get() is not None


def replacing_callers_mesh(context: MeshContext) -> contextlib.AbstractContextManager[None]:
    """Enters ``context``, and remembers the current one as the caller's."""
    return _switching(context, callers=MeshContext.current())


def call_in_callers_mesh(function: Callable[..., Any], *args: Any) -> Any:
    """Runs untraced code of the user's, such as a data loader, with the mesh that they have set."""
    callers = _callers_context.get()
    if callers is None:
        return function(*args)
    with _switching(callers, callers=None), naming_data_axis("data"):
        return function(*args)


@contextlib.contextmanager
def _switching(context: MeshContext, callers: MeshContext | None) -> Iterator[None]:
    with _callers_context.set(callers), context.enter():
        yield


def choose_result_mesh(user: UserMesh, keeps_axis_types: bool) -> UserMesh:
    """Chooses the axis types of the arrays that the user gets back.

    Auto axes are preferred, because any code works with any layout on them.
    """
    current = get_callers_context().abstract
    if current.axis_names == user.mesh.axis_names:
        return dataclasses.replace(user, mesh=with_axis_types(user.mesh, current.axis_types))
    return user if keeps_axis_types else user.with_auto_axes()
