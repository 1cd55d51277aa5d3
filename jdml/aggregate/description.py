"""What a method says about itself, and how a step finds its methods in any Optax chain.

A chain is opaque, but whatever combines transformations calls their ``init`` and ``update``. A
described method reports to a listener when it is called, so neither its state nor its compiled
program holds anything for this purpose.
"""

import contextlib
import dataclasses
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextvars import ContextVar
from typing import Any, Literal, NamedTuple

import jax
import optax

from jdml._checks import check_choice, check_int
from jdml._typing import PyTree
from jdml.sharding.paths import path_str


class Resume(NamedTuple):
    """What :attr:`MethodDescription.convert` is told about the checkpoint.

    Attributes:
      saved_workers: The number of workers that have saved it.
      num_workers: The number that goes on from it.
      saved_settings: The method's settings then; None if the checkpoint does not describe it.
        They are empty for a new method that has taken over Adam's moments.
      new_fields: The fields of the state that it could not fill; these have their initial values.
      params: The restored parameters, with a worker dim if they differ between workers.
      say: Prints a line about a change.
      lost_fields: The saved fields of which the state could not take everything.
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
    """What the Trainer needs to know about a distributed method; see :func:`described`.

    Attributes:
      name: Its name in messages and checkpoints.
      exchanges: A method that exchanges ``"gradients"`` belongs before the optimizer, and one that
        exchanges ``"weights"`` after it.
      is_optimizer: Whether it applies a learning rate itself, and needs no optimizer beside it.
      period: Its steps between two exchanges; None if their number changes.
      first_exchange: Its step with the first exchange, counted from 1; by default ``period``.
      result: The field of its state that holds the trained model, with the tree of the parameters.
        By default the trained model is the mean of the workers' models.
      settings: Its arguments, for checkpoints. What JSON cannot hold is recorded by its name.
      convert: Adapts its restored state to other workers or settings, if that takes more than the
        mean of the former workers' states. Arrays that differ between workers have a worker dim.
        It is called on every resume, except for a method that starts from its initial state.
      sliced: The fields in which worker k of K has the indices k, k + K, … along one dim of each
        parameter. For other workers these slices are joined and cut anew.
      model_weight: The field with each worker's weight in the mean of the models, if they differ.
      notes: Lines that a ``Trainer`` prints at its start, such as what the method chooses itself.
    """

    name: str
    exchanges: Literal["gradients", "weights"]
    _: dataclasses.KW_ONLY
    is_optimizer: bool = False
    period: int | None = 1
    first_exchange: int | None = None
    result: str | None = None
    settings: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    convert: Callable[[Any, Resume], Any] | None = None
    sliced: tuple[str, ...] = ()
    model_weight: str | None = None
    notes: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        check_choice("MethodDescription", "exchanges", self.exchanges, ("gradients", "weights"))
        for name in ("period", "first_exchange"):
            if (steps := getattr(self, name)) is not None:
                check_int("MethodDescription", name, steps, hint="it is a number of steps, or None")
        for name in ("notes", "sliced"):
            if isinstance(text := getattr(self, name), str):  # it would be read letter by letter
                object.__setattr__(self, name, (text,))
        object.__setattr__(self, "settings", {k: _for_json(x) for k, x in self.settings.items()})


def _for_json(setting: Any) -> Any:
    """A value that is equal in every start of a program, which an object's address is not."""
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
    """A method of a step.

    Attributes:
      description: What it says about itself.
      path: The path of its state in the training state, such as ``"opt_state/1"``; None if a
        transformation around it has rebuilt that state.
    """

    description: MethodDescription
    path: str | None


def result_trees(methods: Iterable[PlacedMethod]) -> list[str]:
    """The paths of the fields in which these methods keep the trained model."""
    return [f"{path}/{x.result}" for x, path in methods if x.result and path]


class _Listener(NamedTuple):
    on_init: Callable[[MethodDescription, Any], None] | None = None
    instead_of_update: Callable[[MethodDescription, PyTree], PyTree] | None = None


_listener: ContextVar[_Listener | None] = ContextVar("listener", default=None)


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
    """The same transformation, with a description that jdml finds in any chain.

    The Trainer then checks the chain's order, keeps the workers from waiting for each other between
    rounds, returns the method's result as the trained model, and names changed settings when a run
    resumes.

    Args:
      method: A transformation that exchanges between workers.
      description: What it is.
    """
    inner = optax.with_extra_args_support(method)

    def init(params: PyTree) -> Any:
        state = inner.init(params)
        if description.result is not None and not hasattr(state, description.result):
            raise ValueError(
                f"{description.name}: its description has result={description.result!r}, but its "
                f"state, a {type(state).__name__}, has no such field."
            )
        if (listener := _listener.get()) and listener.on_init:
            listener.on_init(description, state)
        return state

    def update(updates: PyTree, state: Any, params: PyTree = None, **extra: Any) -> tuple[Any, Any]:
        if (listener := _listener.get()) and listener.instead_of_update:
            return listener.instead_of_update(description, updates), state
        return inner.update(updates, state, params, **extra)

    return optax.GradientTransformationExtraArgs(init, update)


def standing_in(
    stand_in: Callable[[MethodDescription, PyTree], PyTree],
) -> contextlib.AbstractContextManager[None]:
    """In this context a described method returns ``stand_in(description, updates)``."""
    return _listening(_Listener(instead_of_update=stand_in))


def find_methods(init: Callable[[PyTree], PyTree], params: PyTree) -> tuple[PlacedMethod, ...]:
    """The described methods that ``init(params)`` initializes, in that order."""
    heard: list[tuple[MethodDescription, Any]] = []
    with _listening(_Listener(on_init=lambda *call: heard.append(call))):
        opt_state = init(params)
    taken: list[str | None] = []
    for _, state in heard:  # states without arrays look alike, so each path is given only once
        taken.append(next((x for x in _paths_of(state, opt_state) if x not in taken), None))
    return tuple(PlacedMethod(x, path) for (x, _), path in zip(heard, taken, strict=True))


def _paths_of(state: Any, opt_state: PyTree) -> list[str]:
    """The paths of the nodes that have the type and the very arrays of ``state``."""
    arrays = list(map(id, jax.tree.leaves(state)))

    def is_state(node: Any) -> bool:
        return type(node) is type(state) and list(map(id, jax.tree.leaves(node))) == arrays

    nodes = jax.tree_util.tree_leaves_with_path({"opt_state": opt_state}, is_leaf=is_state)
    return [path_str(path) for path, node in nodes if is_state(node)]
