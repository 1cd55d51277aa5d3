"""Metadata for distributed training methods, and their discovery inside an Optax chain.

The training step and the Trainer need to know which methods an optimizer contains, but a chain
cannot be inspected. Every combinator does, however, call the ``init`` and ``update`` of its
members. :func:`described` wraps these two functions so that they notify a listener, held in a
context variable. This adds nothing to the optimizer state or to the compiled program.
"""

import contextlib
import dataclasses
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextvars import ContextVar
from typing import Any, Literal, NamedTuple

import jax
import optax
from jax.ad_checkpoint import checkpoint_name

from jdml._checks import check_choice, check_int
from jdml._internals.errors import unbound_axis
from jdml._typing import PyTree
from jdml.communicate.collectives.checks import advise_on_unbound_axis
from jdml.communicate.compression import Compression, is_coarse
from jdml.communicate.summed_gradients import allow_invariant_inputs
from jdml.communicate.wire import Wire
from jdml.sharding.paths import leaves_with_paths, path_str
from jdml.sharding.user_mesh.methods import on_planner_mesh
from jdml.tracing.scopes import UPDATE_SCOPE

METHOD_SCOPE = f"{UPDATE_SCOPE}.method"
"""The named scope of each method's ``update`` inside :func:`providing_wire`.

It contains ``UPDATE_SCOPE``, by which the passes tell the optimizer from the loss.
"""

EXCHANGED_PREFIX = "jdml.exchanged:"
"""Inside :func:`providing_wire`, this and its path name each gradient that a method returns."""


class Resume(NamedTuple):
    """Information about a restored checkpoint, passed to :attr:`MethodDescription.convert`.

    Attributes:
      saved_workers: The number of workers when the checkpoint was saved.
      num_workers: The number of workers in the resumed run.
      saved_settings: The method's settings in the checkpoint; None if the checkpoint does not
        describe the method. Empty for a new method that has taken over Adam's moments.
      new_fields: The state fields that could not be restored, and so have their initial values.
      params: The restored parameters, with a worker dim if they differ between workers.
      say: Logs a one-line message about a change.
      lost_fields: The saved fields that were partly or entirely dropped on restore.
      changed_settings: The names of the settings that are known to differ from the saved ones.
    """

    saved_workers: int
    num_workers: int
    saved_settings: Mapping[str, Any] | None
    new_fields: frozenset[str]
    params: PyTree
    say: Callable[[str], None]
    lost_fields: frozenset[str] = frozenset()
    changed_settings: frozenset[str] = frozenset()


@dataclasses.dataclass(frozen=True)
class MethodDescription:
    """Metadata that the Trainer needs about a distributed method; see :func:`described`.

    Attributes:
      name: The method's name in messages and checkpoints.
      exchanges: A method that exchanges ``"gradients"`` belongs before the optimizer, and one that
        exchanges ``"weights"`` after it.
      is_optimizer: Whether the method applies a learning rate itself and needs no other optimizer.
      period: The number of steps between two exchanges; None if it varies.
      first_exchange: The step of the first exchange, counted from 1; by default ``period``.
      result: The state field that holds the trained model, with the pytree structure of the
        parameters. By default the trained model is the mean of the workers' models. That also
        holds for parameters that a later part of the chain projects or freezes.
      finish: ``(state, params) -> result``. Returns what one more exchange would make of
        ``result``, which is the trained model between two exchanges. Every array of its arguments
        has a leading dim of workers. It needs a ``period``, and a state field ``steps``.
      settings: The method's arguments, saved in checkpoints. Objects that JSON cannot represent are
        recorded by their ``repr`` or name.
      convert: ``(state, resume) -> state``. Adapts the restored state to a new number of workers or
        new settings, where averaging the saved workers' states is not enough. Arrays that differ
        between workers have a worker dim. It is called on every resume, unless the method starts
        from its initial state.
      sliced: The state fields in which worker k of K holds the indices k, k + K, … along one dim of
        each parameter. They are reassembled and split again if the number of workers changes.
      model_weight: The field with each worker's weight in the mean of the models, if they differ.
      notes: Messages that a ``Trainer`` logs at startup, for example about automatic settings.
      depends_on_shards: Whether the weights' specs change the result by more than rounding, as if
        each shard selects its own largest elements. A sparse or low-rank codec in ``settings``, or
        one of less than 8 bits, implies it.
    """

    name: str
    exchanges: Literal["gradients", "weights"]
    _: dataclasses.KW_ONLY
    is_optimizer: bool = False
    period: int | None = 1
    first_exchange: int | None = None
    result: str | None = None
    finish: Callable[[Any, PyTree], PyTree] | None = None
    settings: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    convert: Callable[[Any, Resume], Any] | None = None
    sliced: tuple[str, ...] = ()
    model_weight: str | None = None
    notes: tuple[str, ...] = ()
    depends_on_shards: bool = False

    def __post_init__(self) -> None:
        check_choice("MethodDescription", "exchanges", self.exchanges, ("gradients", "weights"))
        for name in ("period", "first_exchange"):
            if (steps := getattr(self, name)) is not None:
                check_int("MethodDescription", name, steps, hint="it is a number of steps, or None")
        if self.finish and not (self.result and self.period):
            raise ValueError("MethodDescription: finish= needs a result= and a period=.")
        for name in ("notes", "sliced"):
            if isinstance(text := getattr(self, name), str):  # it would be read letter by letter
                object.__setattr__(self, name, (text,))
        for setting in self.settings.values():
            if isinstance(setting, Compression) and is_coarse(setting):
                object.__setattr__(self, "depends_on_shards", True)
        object.__setattr__(self, "settings", {k: _for_json(x) for k, x in self.settings.items()})


def _for_json(setting: Any) -> Any:
    """Returns a JSON value for a setting that is stable across runs (no memory addresses)."""
    if setting is None or isinstance(setting, bool | int | float | str):
        return setting
    if hasattr(setting, "tolist"):
        return setting.tolist()
    if isinstance(setting, optax.GradientTransformation):
        return "an optimizer"
    if " at 0x" not in repr(setting):
        return repr(setting)
    return getattr(setting, "__name__", type(setting).__name__)


class PlacedMethod(NamedTuple):
    """A method found in an optimizer, with the location of its state.

    Attributes:
      description: The method's metadata.
      path: The path of its state in the training state, such as ``"opt_state/1"``; None if an
        enclosing transformation has rebuilt that state.
    """

    description: MethodDescription
    path: str | None


def result_trees(methods: Iterable[PlacedMethod]) -> list[str]:
    """The paths of the fields in which these methods keep the trained model."""
    return [f"{path}/{x.result}" for x, path in methods if x.result and path]


class MethodInit(NamedTuple):
    """A call of a method's ``init``, with its argument, its result and the method itself."""

    description: MethodDescription
    params: PyTree
    state: Any
    method: optax.GradientTransformationExtraArgs

    def without_arrays(self) -> MethodInit:
        """Returns the call with types in place of its arrays, so that it can outlive a trace."""

        def to_type(array: Any) -> jax.ShapeDtypeStruct:
            aval = jax.typeof(array)
            return jax.ShapeDtypeStruct(aval.shape, aval.dtype, weak_type=aval.weak_type)

        params, state = jax.tree.map(to_type, (self.params, self.state))
        return self._replace(params=params, state=state)


class MethodUpdate(NamedTuple):
    """The leading arguments of a call of a method's ``update``."""

    updates: PyTree
    state: Any


class _Listener(NamedTuple):
    on_init: Callable[[MethodInit], None] | None = None
    make_wire: Callable[[MethodUpdate], Wire] | None = None
    instead_of_update: Callable[[MethodDescription, PyTree], PyTree] | None = None


_listener: ContextVar[_Listener | None] = ContextVar("listener", default=None)
_updated: ContextVar[list[MethodDescription] | None] = ContextVar("updated", default=None)


@contextlib.contextmanager
def _listening(listener: _Listener) -> Iterator[None]:
    token = _listener.set(listener)
    try:
        yield
    finally:
        _listener.reset(token)


def described(
    method: optax.GradientTransformation, description: MethodDescription
) -> optax.GradientTransformationExtraArgs:
    """Attaches a description to a transformation, so that jdml can find it in any Optax chain.

    The Trainer then checks the chain's order, keeps the workers from waiting for each other between
    rounds, returns the method's result as the trained model, and reports changed settings when a
    run resumes.

    Args:
      method: A transformation that communicates between workers.
      description: The method's metadata.
    """
    inner = optax.with_extra_args_support(method)

    def init(params: PyTree) -> Any:
        with _explain_unbound_axis(description.name, "init"):
            state = inner.init(params)
        if description.result is not None and not hasattr(state, description.result):
            raise ValueError(
                f"{description.name}: its description has result={description.result!r}, but its "
                f"state, a {type(state).__name__}, has no such field."
            )
        if (listener := _listener.get()) and listener.on_init:
            listener.on_init(MethodInit(description, params, state, inner))
        return state

    @on_planner_mesh
    def update(updates: PyTree, state: Any, params: PyTree = None, **extra: Any) -> tuple[Any, Any]:
        if (updated := _updated.get()) is not None:
            updated.append(description)
        if (listener := _listener.get()) and listener.instead_of_update:
            return listener.instead_of_update(description, updates), state
        make_wire = listener.make_wire if listener else None
        if make_wire and extra.get("wire") is None:
            extra["wire"] = make_wire(MethodUpdate(updates, state))
        is_in_jdml_step = extra.get("wire") is not None
        with (
            _explain_unbound_axis(description.name, "update"),
            allow_invariant_inputs() if is_in_jdml_step else contextlib.nullcontext(),
            jax.named_scope(METHOD_SCOPE) if make_wire else contextlib.nullcontext(),
        ):
            updates, state = inner.update(updates, state, params, **extra)
            if make_wire and description.exchanges == "gradients":
                updates = jax.tree.map_with_path(_name_exchanged, updates)
        return updates, state

    return optax.GradientTransformationExtraArgs(init, update)


def _name_exchanged(path: Any, gradient: jax.Array) -> jax.Array:
    return checkpoint_name(gradient, EXCHANGED_PREFIX + path_str(path))


@contextlib.contextmanager
def _explain_unbound_axis(name: str, function: str) -> Iterator[None]:
    """Replaces the error about an unbound axis with one that says where a method can run.

    The axis is not checked in advance, because the Trainer traces a chain without it, up to the
    first collective, to find out how to call an inner optimizer.
    """
    try:
        yield
    except (NameError, ValueError) as error:
        if (axis := unbound_axis(error)) is None:
            raise
        raise ValueError(
            f"{name}: axis {axis!r} is not bound here, but {function} needs it. "
            f"{advise_on_unbound_axis(axis)}"
        ) from error


def standing_in(
    stand_in: Callable[[MethodDescription, PyTree], PyTree],
) -> contextlib.AbstractContextManager[None]:
    """Returns a context that replaces the ``update`` of every described method with a stub.

    The stub returns ``stand_in(description, updates)`` and the unchanged state. The training step
    uses this to check the order of a chain.
    """
    return _listening(_Listener(instead_of_update=stand_in))


def providing_wire(
    make_wire: Callable[[MethodUpdate], Wire],
) -> contextlib.AbstractContextManager[None]:
    """Returns a context that passes ``wire=make_wire(call)`` to methods that get no wire.

    ``jdml.jit`` needs this, because the user's step calls ``update`` itself.
    """
    return _listening(_Listener(make_wire=make_wire))


@contextlib.contextmanager
def recording_inits() -> Iterator[list[MethodInit]]:
    """Yields a list that collects the calls of the described methods' ``init``."""
    calls: list[MethodInit] = []
    with _listening(_Listener(on_init=calls.append)):
        yield calls


@contextlib.contextmanager
def recording_updates() -> Iterator[list[MethodDescription]]:
    """Yields a list that collects the methods whose ``update``, or its stub, is called."""
    methods: list[MethodDescription] = []
    token = _updated.set(methods)
    try:
        yield methods
    finally:
        _updated.reset(token)


def find_methods(init: Callable[[PyTree], PyTree], params: PyTree) -> tuple[PlacedMethod, ...]:
    """Calls ``init(params)`` and returns the described methods that it initializes, in order."""
    with recording_inits() as calls:
        opt_state = init(params)
    return locate_methods(calls, {"opt_state": opt_state})


def locate_methods(calls: Sequence[MethodInit], tree: PyTree) -> tuple[PlacedMethod, ...]:
    """Returns the methods of these calls, with the paths of their states in ``tree``."""
    paths: list[str | None] = []
    # States without arrays are indistinguishable, so each path is assigned only once.
    for call in calls:
        paths.append(next((x for x in _paths_of(call.state, tree) if x not in paths), None))
    return tuple(PlacedMethod(x.description, path) for x, path in zip(calls, paths, strict=True))


def _paths_of(state: Any, tree: PyTree) -> list[str]:
    """Returns the paths of the nodes with the same array objects as ``state``.

    The nodes have its type, or else its paths, as the dicts that ``nnx.state`` returns do.
    """
    arrays = list(map(id, jax.tree.leaves(state)))

    def is_state(node: Any) -> bool:
        return type(node) is type(state) and list(map(id, jax.tree.leaves(node))) == arrays

    def has_its_paths(node: Any) -> bool:
        return len(jax.tree.leaves(node)) == len(arrays) and _ids_of(node) == _ids_of(state)

    def find(matches: Callable[[Any], bool]) -> list[str]:
        return [path for path, node in leaves_with_paths(tree, matches) if matches(node)]

    return find(is_state) or (find(has_its_paths) if arrays else [])


def _ids_of(tree: PyTree) -> dict[str, int]:
    return {path: id(leaf) for path, leaf in leaves_with_paths(tree)}
