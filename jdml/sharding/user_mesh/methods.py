"""Runs distributed *methods*, such as ADMM, on the planner's mesh.

A method is an Optax transformation that communicates between workers. The user creates it with
their own name for the data axis, and under ``jdml.jit`` calls it from code that is traced on their
own mesh. But its exchanges need the planner's specs, and a manual axis named ``data``.
"""

import contextlib
import functools
import inspect
from collections.abc import Callable, Iterator
from typing import Any

import jax
import optax
from jax.extend.core import Jaxpr, Primitive

from jdml._internals.errors import Failure
from jdml._internals.meshes import MeshContext
from jdml._typing import PyTree
from jdml.tracing.call import trace_call

type Method = optax.GradientTransformationExtraArgs

_DATA = "data"
_data_axis = jax.make_user_context(_DATA)
_workers_context = jax.make_user_context(None)


def naming_data_axis(name: str) -> contextlib.AbstractContextManager[None]:
    """Returns a context in which methods over the axis ``name`` use the planner's ``data``."""
    return _data_axis(name)


def accepts_user_axis[**Args](factory: Callable[Args, Method]) -> Callable[Args, Method]:
    """Lets the argument ``axis`` of a method be the name from :func:`naming_data_axis`."""

    @functools.wraps(factory)
    def create(*args: Args.args, **kwargs: Args.kwargs) -> Method:
        as_given = factory(*args, **kwargs)
        call = inspect.signature(factory).bind(*args, **kwargs)
        axis = call.arguments["axis"]
        if axis == _DATA:
            return as_given
        call.arguments["axis"] = _DATA
        create_for_planner = functools.cache(lambda: factory(*call.args, **call.kwargs))

        def select() -> Method:
            name = _data_axis.value
            is_renamed = name != _DATA and axis in (name, (name,))
            return create_for_planner() if is_renamed else as_given

        def init(params: PyTree) -> Any:
            return select().init(params)

        def update(updates: PyTree, state: Any, params: PyTree = None, **extra: Any) -> Any:
            return select().update(updates, state, params, **extra)

        return optax.GradientTransformationExtraArgs(init, update)

    return create


def leaving_workers_context(context: MeshContext | None) -> contextlib.AbstractContextManager[None]:
    """Records the planner's context while a worker's step is traced on the user's mesh."""
    return _workers_context(context)


def on_planner_mesh(update: Callable[..., Any]) -> Callable[..., Any]:
    """Makes a method's ``update`` return to the context of :func:`leaving_workers_context`.

    Its trace becomes one opaque equation, which the replay inlines without translating it.
    """

    @functools.wraps(update)
    def call(updates: PyTree, state: Any, params: PyTree = None, **extra: Any) -> Any:
        context = _workers_context.value
        if context is None:
            return update(updates, state, params, **extra)
        arguments = (updates, state, params), extra
        with context.enter(), leaving_workers_context(None), _explain_closures():
            types = jax.tree.map(_without_mesh, arguments)
            traced = trace_call(lambda args, kwargs: update(*args, **kwargs), *types)
        leaves = zip(jax.tree.leaves(arguments), traced.is_input, strict=True)
        operands = [leaf for leaf, is_input in leaves if is_input]
        results = planner_call_p.bind(
            *traced.jaxpr.consts, *operands, call=PlannerCall(traced.jaxpr)
        )
        return _with_explicit_types(traced.rebuild(results), like=(updates, state))

    return call


@contextlib.contextmanager
def _explain_closures() -> Iterator[None]:
    try:
        yield
    except (ValueError, NotImplementedError) as error:
        if not (Failure.OTHER_MESH.matches(error) or Failure.CLOSES_OVER_EXPLICIT.matches(error)):
            raise
        raise ValueError(
            "jdml.jit: a distributed method closes over an array with Explicit axes. Use NumPy "
            "for its constants, and apply optax.inject_hyperparams only to its inner optimizer."
        ) from error


def _without_mesh(leaf: Any) -> Any:
    if not isinstance(leaf, jax.Array):
        return leaf
    aval = jax.typeof(leaf)
    return jax.ShapeDtypeStruct(aval.shape, aval.dtype, weak_type=aval.weak_type)


def _with_explicit_types(results: PyTree, like: PyTree) -> PyTree:
    """Gives the new updates and state the shardings that the old ones have in their types."""
    if not jax.sharding.get_abstract_mesh().explicit_axes:
        return results
    specs = jax.tree.map(lambda leaf: jax.typeof(leaf).sharding.spec, like)
    return jax.sharding.reshard(results, specs)


class PlannerCall:
    """A jaxpr for the planner's mesh, as a function of its constants and its arguments."""

    def __init__(self, closed: Jaxpr) -> None:
        self._jaxpr = closed.jaxpr
        self._num_constants = len(closed.consts)
        self.result_types = [
            jax.core.ShapedArray(aval.shape, aval.dtype, aval.weak_type)
            for aval in closed.out_avals
        ]

    def __call__(self, *operands: Any) -> list[Any]:
        constants = operands[: self._num_constants]
        return jax.core.eval_jaxpr(self._jaxpr, constants, *operands[self._num_constants :])


planner_call_p = Primitive("jdml_planner_call")
planner_call_p.multiple_results = True
planner_call_p.def_abstract_eval(lambda *operands, call: call.result_types)
