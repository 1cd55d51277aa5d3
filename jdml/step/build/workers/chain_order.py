"""Refuses a distributed training method at the wrong position in an Optax chain.

While a step is built, its chain is traced with an identity marker in place of each method that has
a ``MethodDescription``. A dataflow analysis then labels the jaxpr's values with what has happened
to the gradients before and after each marker::

    optax.chain(optax.clip(1.0), mean_gradients("data"), optax.sgd(0.1))

Here the input of ``mean_gradients`` is labeled as nonlinear in the gradients, which is an
error unless ``per_worker`` asks for it: the mean of clipped gradients is not the clipped mean. A
multiplication by a negative constant is taken to be the learning rate. A primitive counts as
nonlinear unless it is in the table of ``jdml.tracing.linearity``. Checks for NaN and infinity are
ignored, because they do not affect finite gradients.
"""

import dataclasses
import operator
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.ad_checkpoint import checkpoint_name
from jax.extend.core import Jaxpr, JaxprEqn, Literal

from jdml._internals.equations import get_checkpoint_name
from jdml._typing import PyTree
from jdml.aggregate.admm_monitor import AdmmDescription
from jdml.aggregate.description import MethodDescription, standing_in
from jdml.aggregate.per_worker import PER_WORKER_MARKER
from jdml.step.build.workers.result_flow import is_finiteness_check, trace_results
from jdml.tracing.dataflow import NO_LABELS, Labels, propagate_labels
from jdml.tracing.linearity import is_affine
from jdml.tracing.primitives import CONTROL_FLOW, get_op_kind, get_primitive_name
from jdml.tracing.walk import Atom

# The labels of jaxpr variables. Each string only documents what its label means.
_GRADIENT = "computed from the gradients"
_OWN = "computed from a worker's own gradient, without a method in between"
_NOT_LINEAR = "nonlinear in the gradients, so it does not commute with their mean"
_DESCENDS = "multiplied by a learning rate, which Optax negates"
_SCALED = "multiplied by a negative factor other than -1, which only turns descent into ascent"
_NEGATIVE = "a negative factor"
_USES_PARAMS = "combined with the parameters since the last method"

_MARKER = "jdml.method."
_WITHOUT_PROX = ".without_prox"
_KEEP_SIGN = ("broadcast_in_dim", "convert_element_type", "copy", "pvary")


@dataclasses.dataclass(frozen=True)
class _AfterMethod:
    """The label of values that depend on the output of the method with this index."""

    method: int


@dataclasses.dataclass(frozen=True)
class _RateAfterMethod:
    """The label of values that were multiplied by a learning rate after this method."""

    method: int


@dataclasses.dataclass(frozen=True)
class _ClippedAfterMethod:
    """The label of values that are a nonlinear function of only this method's output.

    A projection or a proximal step also reads the parameters. It may follow a method, so it does
    not get this label.
    """

    method: int


def check_order(
    caller: str,
    chain: Callable[[PyTree, PyTree, PyTree], tuple[PyTree, PyTree]],
    gradients: PyTree,
    params: PyTree,
    state: PyTree,
    gradients_differ: bool,
) -> list[bool]:
    """Raises ``ValueError`` if a chain runs a method out of order.

    ``chain(gradients, params, state)`` returns the new parameters, and a new state with the same
    structure as ``state``. ``gradients_differ`` is False for one worker, or after an earlier mean.

    Returns:
      For each leaf of the new parameters, whether the chain overrides a method's *result* for it:
      the trained model that ADMM and others keep in their state; see ``result_flow.py``. All are
      False if no method has a result.
    """
    methods: list[MethodDescription] = []

    def mark(description: MethodDescription, updates: PyTree) -> PyTree:
        methods.append(description)
        name = f"{_MARKER}{len(methods) - 1}"

        def mark_leaf(leaf: jax.Array, is_spared: bool) -> jax.Array:
            return checkpoint_name(leaf, name + _WITHOUT_PROX if is_spared else name)

        return jax.tree.map(mark_leaf, updates, _find_spared_by_prox(description, updates))

    with standing_in(mark):  # Each method's `update` now only calls `mark`.
        jaxpr = jax.make_jaxpr(chain)(gradients, params, state)
    num_gradients = len(jax.tree.leaves(gradients))
    num_params = len(jaxpr.out_avals) - len(jax.tree.leaves(state))
    arguments: list[Labels] = [frozenset({_GRADIENT, _OWN})] * num_gradients
    arguments += [frozenset({_USES_PARAMS})] * len(jax.tree.leaves(params))
    flow = _GradientFlow(methods)
    output_labels = NO_LABELS.union(*flow.follow_steps(jaxpr, arguments, num_params))
    # The mean of equal gradients is the identity, so nonlinear functions commute with it.
    harmless = set() if gradients_differ else {_NOT_LINEAR}
    for index, method in enumerate(methods):
        if problem := _describe_order_error(
            method,
            flow.input_labels[index] - harmless,
            has_rate_after=_RateAfterMethod(index) in output_labels,
            is_clipped_after=_ClippedAfterMethod(index) in output_labels,
        ):
            raise ValueError(f"{caller}: {problem}")
    if not any(method.result for method in methods):
        return [False] * num_params

    def find_marked(equation: JaxprEqn) -> MethodDescription | None:
        if (index := _get_marker(equation)) is None:
            return None
        if get_checkpoint_name(equation).endswith(_WITHOUT_PROX):
            # Hide the `prox` setting for this leaf.
            return dataclasses.replace(methods[index], settings={})
        return methods[index]

    overridden, conflicts = trace_results(jaxpr, num_gradients, num_params, find_marked)
    if conflicts:
        raise ValueError(f"{caller}: {conflicts[0]}")
    return overridden


def _find_spared_by_prox(method: MethodDescription, updates: PyTree) -> PyTree:
    """Returns True for each leaf that ADMM's proximal operator leaves as it is, as under a mask."""
    leaves, structure = jax.tree.flatten(updates)
    if not isinstance(method, AdmmDescription) or method.prox is None:
        return jax.tree.unflatten(structure, [False] * len(leaves))
    jaxpr = jax.make_jaxpr(method.prox)(updates, jnp.ones((), jnp.float32)).jaxpr
    return jax.tree.unflatten(structure, map(operator.is_, jaxpr.invars, jaxpr.outvars))


def _get_marker(equation: JaxprEqn) -> int | None:
    """Returns the index of the method for which the equation is a marker, or None."""
    name = get_checkpoint_name(equation)
    if name.startswith(_MARKER):
        return int(name.removeprefix(_MARKER).removesuffix(_WITHOUT_PROX))
    return None


def _describe_order_error(
    method: MethodDescription, input_labels: Labels, has_rate_after: bool, is_clipped_after: bool
) -> str | None:
    """Returns the message for a misplaced method, or None if its position is fine."""
    name = method.name
    if method.is_optimizer and (has_rate_after or _SCALED in input_labels):
        return (
            f"{name} is a whole optimizer, but the chain has a second one, so the two together "
            f"raise the loss. Pass {name}(...) alone, or with that optimizer as its argument."
        )
    if method.exchanges == "weights":
        if has_rate_after and _DESCENDS not in input_labels:
            return (
                f"{name} exchanges weights, but comes before the optimizer, which then treats its "
                f"result as a gradient. The right order is optax.chain(optimizer, {name}(...))."
            )
        if is_clipped_after:
            return (
                f"the chain clips the updates after {name}, so the workers do not reach the "
                f"weights that they have exchanged. Put {name} last in the chain."
            )
        return None
    if _NOT_LINEAR not in input_labels:
        return None
    if "clip_norm" in method.settings:
        remedy = f"Put {name} first; to clip, pass {name}(..., clip_norm=)."
    elif method.is_optimizer:  # it takes the mean itself, so no order clips the mean gradient
        return None
    else:
        remedy = f"The right order is optax.chain({name}(...), clipping, optimizer)."
    return (
        f"before {name}, the chain clips each worker's own gradient or applies another nonlinear "
        f"function to it, as Adam does, so a step differs from one device's. {remedy} If that "
        "is intended, wrap the function in jdml.aggregate.per_worker(...)."
    )


class _GradientFlow:
    """A rule for ``propagate_labels`` that tracks the operations applied to the gradients.

    Attributes:
      input_labels: For each method, the labels of the updates that it receives.
    """

    def __init__(self, methods: Sequence[MethodDescription]) -> None:
        self._methods = methods
        self.input_labels = [NO_LABELS] * len(methods)

    def follow_steps(self, jaxpr: Jaxpr, arguments: list[Labels], num_params: int) -> list[Labels]:
        """Returns the labels of the new parameters, given those of the gradients and parameters.

        The state carries a worker's own gradient to later steps, where it may scale the next one.
        """
        state = [NO_LABELS] * (len(jaxpr.in_avals) - len(arguments))
        while True:
            outputs = propagate_labels(jaxpr, arguments + state, self)
            new_state = [
                old | (new & {_GRADIENT, _OWN, _NOT_LINEAR}) if _OWN in new else old
                for old, new in zip(state, outputs[num_params:], strict=True)
            ]
            if new_state == state:
                return outputs[:num_params]
            state = new_state

    def __call__(self, equation: JaxprEqn, operands: list[Labels]) -> Sequence[Labels] | None:
        if get_op_kind(equation) in CONTROL_FLOW:
            return None
        operands = [
            frozenset({_NEGATIVE}) if _is_negative(x) else labels
            for x, labels in zip(equation.invars, operands, strict=True)
        ]
        return [self._label_outputs(equation, operands)] * len(equation.outvars)

    def _label_outputs(self, equation: JaxprEqn, operands: list[Labels]) -> Labels:
        """Returns the union of the operands' labels, updated for the effect of the equation.

        Values that do not depend on the gradients track their sign, so that a negated learning rate
        is recognized. Other values gain labels when they are negated or pass through a nonlinear
        primitive, including one label for each method that they have already passed.
        """
        name, labels = get_primitive_name(equation), NO_LABELS.union(*operands) - {_NEGATIVE}
        if (method := _get_marker(equation)) is not None:
            return self._label_method_outputs(method, labels)
        if get_checkpoint_name(equation) == PER_WORKER_MARKER:
            return frozenset(filter(_survives_per_worker, labels))
        if is_finiteness_check(equation):
            return NO_LABELS
        num_negative = sum(_NEGATIVE in x for x in operands) + (name == "neg")
        is_negated = name in ("mul", "div", "neg", *_KEEP_SIGN) and num_negative % 2 == 1
        if _GRADIENT not in labels:
            return labels | {_NEGATIVE} if is_negated else labels
        earlier = [x.method for x in labels if isinstance(x, _AfterMethod)]
        if is_negated:
            labels |= {_DESCENDS, *map(_RateAfterMethod, earlier)}
        if is_negated and name != "neg" and not any(map(_is_minus_one, equation.invars)):
            labels |= {_SCALED}
        if is_affine(equation, [i for i, x in enumerate(operands) if _GRADIENT in x]):
            return labels
        return labels | {
            _NOT_LINEAR,
            *map(_ClippedAfterMethod, [] if _USES_PARAMS in labels else earlier),
        }

    def _label_method_outputs(self, number: int, labels: Labels) -> Labels:
        method = self._methods[number]
        earlier = [self._methods[x.method] for x in labels if isinstance(x, _AfterMethod)]
        # A step may update several times. The first update shows the order, while later ones also
        # have the labels of the parameters that it has changed.
        if not any(other is method for other in earlier):
            self.input_labels[number] |= labels
        descends: set[Any] = {_DESCENDS, _SCALED} if method.is_optimizer else set()
        return labels - {_OWN, _NOT_LINEAR, _USES_PARAMS} | descends | {_AfterMethod(number)}


def _survives_per_worker(label: object) -> bool:
    return label not in (_NOT_LINEAR, _SCALED) and not isinstance(label, _ClippedAfterMethod)


def _is_minus_one(x: Atom) -> bool:
    return isinstance(x, Literal) and bool(np.all(np.asarray(x.val) == -1))


def _is_negative(x: Atom) -> bool:
    return isinstance(x, Literal) and bool(np.all(np.asarray(x.val) < 0))
