"""Selects the 16-bit matmuls that run in fp8: those of a large weight and an activation.

The pass only replaces their primitive, which ``jdml.compiler.float8_dot`` lowers to fp8::

    logits = relu(embed(x) @ up) @ head              # before
    logits = relu(float8_dot(embed(x), up)) @ head   # after

It changes values. Attention's own matmuls have no weight, and :class:`Exemption` lists the layers
that stay in 16 bits. Only shapes and the dataflow decide, never names. A weight that is used
several times stays in 16 bits everywhere if one use makes it an input layer, a head or a router.
"""

import enum
import math
from collections.abc import Collection, Hashable, Iterable, Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax.extend.core import Jaxpr, JaxprEqn

from jdml._internals.equations import with_params
from jdml.compiler.analysis.precision_sensitivity import find_precision_sensitivity
from jdml.compiler.analysis.weight_sources import find_sources, with_distinct_contractions
from jdml.compiler.float8_dot import Float8Policy, Roles, as_float8_dot, is_float8_dot
from jdml.tracing.dataflow import NO_LABELS, Labels, propagate_labels
from jdml.tracing.primitives import (
    get_equation_params,
    get_primitive_name,
    has_custom_rules,
    is_checkpoint,
    is_contraction,
    is_full_remat,
)
from jdml.tracing.walk import (
    describe_location,
    get_dtype,
    get_shape,
    get_size,
    rewrite_jaxpr,
    walk_equation_paths,
    walk_equations,
)

MIN_FEATURES = 128
"""The least number of inputs and of outputs of a layer in fp8."""

FEATURE_MULTIPLE = 16
"""cuBLAS multiplies fp8 only if the dims are multiples of this."""

_WEIGHTS: Labels = frozenset({"weights"})
_DATA: Labels = frozenset({"data"})
_SELECTIONS = ("top_k", "approx_top_k", "argmax", "argmin", "sort")


class Exemption(enum.Enum):
    """The reason why a layer is not in fp8, as worded in the log."""

    NOT_DENSE = "convolutions and ragged matmuls"
    USER_DEFINED = "layers with a precision, a dtype or a derivative of their own in some call"
    SMALL = (
        f"layers whose sizes are below {MIN_FEATURES} or are not multiples of {FEATURE_MULTIPLE}"
    )
    FIRST = "input layers"
    LAST = "heads"
    SENSITIVE = "routers, and layers that compute angles"
    STATE = "layers whose weights are not parameters"


class Layer(NamedTuple):
    """A contraction of a weight and an activation.

    Attributes:
      equation: The matmul or convolution.
      weight_position: The operand that is the weight, 0 or 1.
      sources: The arrays from which the weight is computed; see ``WeightSources``.
      line: The user's source line that calls it.
      exemption: Why it is not in fp8, or None if it is.
    """

    equation: JaxprEqn
    weight_position: int
    sources: Labels = NO_LABELS
    line: str = ""
    exemption: Exemption | None = None

    @property
    def roles(self) -> Roles:
        return ("activation", "weight") if self.weight_position else ("weight", "activation")

    @property
    def features(self) -> tuple[int, int]:
        """The numbers of inputs and outputs of a layer that is a ``dot_general``."""
        position = self.weight_position
        contracted, batch = (dims[position] for dims in self.equation.params["dimension_numbers"])
        shape = get_shape(self.equation.invars[position])
        free = (size for dim, size in enumerate(shape) if dim not in (*contracted, *batch))
        return math.prod(shape[dim] for dim in contracted), math.prod(free)

    @property
    def sizes(self) -> Hashable:
        """What all calls of the layer have in common, whatever their batch."""
        weight = self.equation.invars[self.weight_position]
        if get_primitive_name(self.equation) != "dot_general":
            return get_shape(weight)
        return get_size(weight), self.features

    @property
    def weight_key(self) -> Hashable:
        """A key that is equal for the layers that are known to have the same weight."""
        return (self.sources, self.sizes) if self.sources else self.equation


def convert_to_float8(jaxpr: Jaxpr, is_weight: list[bool]) -> Jaxpr:
    """Puts the layers without an exemption in fp8. ``is_weight`` has one flag per input."""
    jaxpr = with_distinct_contractions(jaxpr)  # Only one call of a function may be the head.
    layers = find_layers(jaxpr, is_weight)
    return replace_with_float8(jaxpr, [layer for layer in layers if layer.exemption is None])


def replace_with_float8(jaxpr: Jaxpr, layers: Sequence[Layer]) -> Jaxpr:
    """Puts these layers in fp8, unless they are in a custom derivative."""
    roles = {id(layer.equation): layer.roles for layer in layers}

    def replace(equation: JaxprEqn) -> list[JaxprEqn]:
        if id(equation) in roles:
            return [as_float8_dot(equation, roles[id(equation)])]
        if is_checkpoint(equation) and not is_full_remat(equation):
            policy = Float8Policy(get_equation_params(equation)["policy"])
            return [with_params(equation, policy=policy)]
        return [equation]

    return rewrite_jaxpr(jaxpr, replace, has_custom_rules)


def revert_float8(jaxpr: Jaxpr, layers: Sequence[Layer]) -> Jaxpr:
    """Returns these fp8 layers to 16 bits, in which later passes leave them."""
    equations = {layer.equation for layer in layers}

    def replace(equation: JaxprEqn) -> list[JaxprEqn]:
        if equation not in equations:
            return [equation]
        # For 16-bit operands, this precision has no other effect than to rule out fp8.
        params = equation.params | {"precision": (jax.lax.Precision.HIGHEST,) * 2}
        return [equation.replace(primitive=jax.lax.dot_general_p, params=params)]

    return rewrite_jaxpr(jaxpr, replace) if layers else jaxpr


def find_layers(jaxpr: Jaxpr, is_weight: list[bool]) -> list[Layer]:
    """Returns the layers of a jaxpr, before or after the pass, each with its exemption."""
    flow = _LayerFlow(find_sources(jaxpr, is_weight))
    propagate_labels(jaxpr, [_WEIGHTS if flag else _DATA for flag in is_weight], flow.visit)
    rewritable = set(map(id, walk_equations(jaxpr, skip=has_custom_rules)))
    heads = flow.add_other_uses(flow.layers.keys() - flow.feed_layers)
    # A layer that reads only heads begins another network, or the next step of a rollout.
    after_heads = {
        key for key, earlier in flow.predecessors.items() if earlier and earlier <= heads
    }
    input_layers = flow.add_other_uses(flow.layers.keys() - flow.read_activations | after_heads)
    sensitive = flow.add_other_uses(flow.routers | find_precision_sensitivity(jaxpr).matmul_ids)

    def find_exemption(layer: Layer) -> Exemption | None:
        equation = layer.equation
        if is_float8_dot(equation):
            return None
        if equation.primitive is not jax.lax.dot_general_p:
            return Exemption.NOT_DENSE
        if id(equation) in heads:
            return Exemption.LAST
        if id(equation) in input_layers:
            return Exemption.FIRST
        if id(equation) in sensitive:
            return Exemption.SENSITIVE
        if id(equation) not in rewritable or not can_be_float8(equation):
            return Exemption.USER_DEFINED
        if any(size < MIN_FEATURES or size % FEATURE_MULTIPLE for size in layer.features):
            return Exemption.SMALL
        return None

    lines = locate_contractions(walk_equation_paths(jaxpr))
    return [
        layer._replace(line=lines[layer.equation], exemption=find_exemption(layer))
        for layer in flow.layers.values()
    ]


def locate_contractions(paths: Iterable[Sequence[JaxprEqn]]) -> dict[JaxprEqn, str]:
    """Returns the line of each contraction, given all equations with those that enclose them."""
    return {path[-1]: describe_location(*path) for path in paths if is_contraction(path[-1])}


class _LayerFlow:
    """Finds the layers and their neighbors, as a rule for ``propagate_labels``.

    An array's labels say whether it depends on weights and on data, and hold ``id(equation)`` of
    the most recent layers that it depends on.

    Attributes:
      layers: The layers, by the id of their equation. The other attributes hold such ids.
      predecessors: For each layer, those whose results it reads.
      read_activations: The layers whose input depends on weights, unlike pixels or one-hot tokens.
      feed_layers: The layers whose result reaches another layer.
      routers: The layers whose result is ranked.
    """

    def __init__(self, sources: dict[JaxprEqn, list[Labels]]) -> None:
        self._sources = sources
        self.layers: dict[int, Layer] = {}
        self.predecessors: dict[int, Labels] = {}
        self.read_activations: set[int] = set()
        self.feed_layers: set[Hashable] = set()
        self.routers: set[Hashable] = set()

    def visit(self, equation: JaxprEqn, operands: list[Labels]) -> list[Labels] | None:
        if get_primitive_name(equation) in _SELECTIONS:
            self.routers.update(*operands)
        if not is_contraction(equation):
            return None
        # The carry of a loop may look like a weight in the first visit, and like data in the next.
        self.layers.pop(id(equation), None)
        if _WEIGHTS not in operands[:2]:
            return None
        weight_position = operands.index(_WEIGHTS)
        inputs = operands[1 - weight_position]
        if not inputs >= _DATA:  # A product of weights, as in a merged adapter, is a weight.
            return None
        sources = self._sources[equation][weight_position]
        self.layers[id(equation)] = Layer(equation, weight_position, sources)
        self.predecessors[id(equation)] = inputs - _WEIGHTS - _DATA
        self.feed_layers.update(inputs)
        if inputs >= _WEIGHTS:
            self.read_activations.add(id(equation))
        return [NO_LABELS.union(_WEIGHTS, _DATA, {id(equation)})]

    def add_other_uses(self, ids: Collection[Hashable]) -> set[int]:
        """Returns the layers that have the weight of one of these."""
        weights = {layer.weight_key for key, layer in self.layers.items() if key in ids}
        return {key for key, layer in self.layers.items() if layer.weight_key in weights}


def can_be_float8(matmul: JaxprEqn) -> bool:
    """Checks for a matmul in 16 bits without a precision of its own."""
    has_default_precision = matmul.params["precision"] in (None, (jax.lax.Precision.DEFAULT,) * 2)
    dtypes = map(get_dtype, matmul.invars)
    return has_default_precision and all(x in (jnp.bfloat16, jnp.float16) for x in dtypes)
