"""Calls the user's loss with the arguments that it asks for, and checks what it returns.

Besides ``(model, batch)``, a loss may take a random key, a training flag, ``step`` and
``ema_model``. ``LossCall`` detects these from the signature, so that the rest of the Trainer can
call every loss in the same way.
"""

import contextlib
import functools
import inspect
from typing import Any, NamedTuple

import jax
from flax.errors import TraceContextError

from jdml._checks import get_signature
from jdml._typing import PyTree
from jdml.compiler.gradient_passes.differentiation import check_loss, fold_into_keys
from jdml.sharding.constrain import current_param_rules, no_mesh
from jdml.step.capture.model_structure import ModelStructure
from jdml.tracing.rule_results import DifferingCalls, using_rule_results
from jdml.train.task.user_mesh.model_tracer import ModelTracer

_MODES = {"training": True, "is_training": True, "train": True, "deterministic": False}
"""The recognized names of the train/eval flag, each with its value during training."""

_KEY_NAMES = ("key", "rng")

_EXTRAS = {"step": "the step's number", "ema_model": "the moving average"}
"""Arguments that are supplied only if they have no default, with descriptions for messages."""


class LossExtras(NamedTuple):
    """The arrays for a loss's ``step`` and ``ema_model``; each may be None if it is not needed.

    Attributes:
      step: The number of completed steps.
      average: The ``(params, state)`` of the moving average.
    """

    step: jax.Array | None
    average: tuple[PyTree, PyTree] | None


class LossResults(NamedTuple):
    """The results of the user's loss; ``model`` is its optional third result, or None."""

    loss: Any
    metrics: dict[str, Any]
    model: Any


class LossCall:
    """``loss_fn(model, batch)``, which may also take a key, the mode, and :class:`LossExtras`.

    Attributes:
      takes_step, takes_average: Whether it has a required argument ``step``, or ``ema_model``.
      tracer: Runs code that builds the model and calls the loss on the user's mesh.
      differing_calls: The ``custom_vjp`` and ``custom_jvp`` calls whose rules return other metrics
        than their functions. Training uses the rules' results. ``trace_loss`` sets this.
      messages: Notes on arguments that the user might expect to be supplied, but that are not.

    Raises:
      ValueError: ``loss_fn`` is not callable, or needs other arguments.
    """

    def __init__(self, loss_fn: Any, structure: ModelStructure, tracer: ModelTracer) -> None:
        if not callable(loss_fn):
            raise ValueError(
                f"Trainer: loss_fn is a {type(loss_fn).__name__}; expected a function (model, "
                "batch)."
            )
        self._loss_fn, self.structure = loss_fn, structure
        self.tracer = tracer
        self.differing_calls: DifferingCalls = {}
        signature, bound = get_signature(loss_fn), _bound_keywords(loss_fn)
        parameters = [x for x in list(signature.parameters.values())[2:] if x.name not in bound]
        self._modes = [x.name for x in parameters if x.name in _MODES]
        # A required third parameter gets the key by position, unless it is a mode or an extra.
        # Otherwise, the key is passed by name to the parameters in _KEY_NAMES.
        self._positional_key = (
            parameters[0].name if parameters and _takes_key_by_position(parameters[0]) else None
        )
        self._keyword_keys = (
            [] if self._positional_key else [x.name for x in parameters if x.name in _KEY_NAMES]
        )
        required = [x.name for x in parameters if x.name in _EXTRAS and x.default is x.empty]
        self.takes_step, self.takes_average = "step" in required, "ema_model" in required
        self.messages = _describe_unused_arguments(parameters, bound)
        args, kwargs = self._arguments(None, True)
        try:
            signature.bind(None, None, *args, **bound, **kwargs, **dict.fromkeys(required))
        except TypeError as error:
            raise ValueError(
                "Trainer: loss_fn must take (model, batch), and may take key, training, step and "
                f"ema_model, but: {error}. Bind other arguments with functools.partial."
            ) from None

    def __call__(
        self, model: Any, batch: PyTree, key: jax.Array, extras: LossExtras, training: bool
    ) -> LossResults:
        args, kwargs = self._arguments(key, training)
        if self.takes_step:
            kwargs["step"] = extras.step
        if self.takes_average:
            assert extras.average is not None
            # The teacher is a separate model whose state updates are discarded. Its random keys are
            # changed so that its dropout masks differ from the student's. NNX folds a draw count
            # into each key, so the constant is larger than any such count.
            params, state = jax.lax.stop_gradient(extras.average)
            teacher = self.structure.merge(params, fold_into_keys(2**31 - 1, state))
            kwargs["ema_model"] = (
                teacher if training else self.structure.in_evaluation_mode(teacher)
            )
        try:
            # Evaluations are not differentiated, so they run a function instead of its rule.
            with (
                allow_missing_rules(),
                using_rule_results(self.differing_calls if training else {}),
            ):
                results = self._loss_fn(model, batch, *args, **kwargs)
        except Exception as error:
            if self._positional_key not in (None, *_KEY_NAMES):
                error.add_note(
                    "The Trainer called loss_fn(model, batch, key), so its argument "
                    f"{self._positional_key} is a random key. All arrays of a batch come in the "
                    "second argument."
                )
            if self.takes_step and isinstance(error, jax.errors.ConcretizationTypeError):
                error.add_note(
                    "loss_fn's step is a traced array: use jnp.where and jnp.minimum on it, not "
                    "Python's if and min."
                )
            if isinstance(error, TraceContextError):
                error.add_note(
                    "If loss_fn uses a model or an Rngs from outside, use its first argument "
                    "instead: only that may change its statistics and random streams."
                )
            raise
        return _parse_results(results)

    def _arguments(self, key: Any, training: bool) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """Returns the ``(args, kwargs)`` that pass the random key and the training flag."""
        modes = {name: _MODES[name] == training for name in self._modes}
        args = (key,) if self._positional_key else ()
        return args, modes | dict.fromkeys(self._keyword_keys, key)


def allow_missing_rules() -> contextlib.AbstractContextManager[None]:
    """Returns a context in which ``constrain`` does nothing if no sharding rules are active."""
    return no_mesh() if current_param_rules() is None else contextlib.nullcontext()


def _takes_key_by_position(third: inspect.Parameter) -> bool:
    """Checks whether the third parameter is required and positional, and so receives the key.

    A parameter with a default, such as ``smoothing=0.1``, gets the key only if its name says so.
    """
    is_positional = third.kind in (third.POSITIONAL_ONLY, third.POSITIONAL_OR_KEYWORD)
    return is_positional and third.default is third.empty and third.name not in (*_MODES, *_EXTRAS)


def _bound_keywords(function: Any) -> dict[str, Any]:
    """Returns the keywords bound by ``functools.partial``, even in wrappers like ``jax.jit``."""
    if isinstance(function, functools.partial):
        return _bound_keywords(function.func) | function.keywords
    return _bound_keywords(function.__wrapped__) if hasattr(function, "__wrapped__") else {}


def _describe_unused_arguments(
    parameters: list[inspect.Parameter], bound: dict[str, Any]
) -> list[str]:
    lines = [
        f"loss_fn keeps its bound {name}={value}, in training and in evaluations"
        for name, value in bound.items()
        if name in _MODES
    ]
    lines += [
        f"loss_fn keeps its default for {x.name}; without a default it would get {_EXTRAS[x.name]}"
        for x in parameters
        if x.name in _EXTRAS and x.default is not x.empty
    ]
    defaults = [
        f"{x.name}={x.default}"
        for x in parameters
        if isinstance(x.default, bool | None) and x.name not in (*_MODES, *_KEY_NAMES, *_EXTRAS)
    ]
    if defaults:
        lines.append(
            f"loss_fn keeps its default {', '.join(defaults)}; an argument named key would get a "
            "random key, and one named training the mode"
        )
    return lines


def _parse_results(results: Any) -> LossResults:
    """Validates and normalizes ``loss``, ``(loss, metrics)`` or ``(loss, metrics, model)``."""
    match results:
        case tuple((loss, metrics, returned)):
            pass
        case tuple((loss, metrics)):
            returned = None
        case _:
            loss, metrics, returned = results, {}, None
    if not (hasattr(loss, "dtype") or isinstance(loss, float)):
        raise ValueError(
            f"loss_fn returned a {type(loss).__name__} as its loss; expected the loss, (loss, "
            "metrics), or (loss, metrics, the model with its new state)."
        )
    if isinstance(metrics, dict) and metrics.get("loss") is loss:  # the step adds it again
        metrics = {name: x for name, x in metrics.items() if name != "loss"}
    check_loss(loss, metrics)
    return LossResults(loss, metrics, returned)
