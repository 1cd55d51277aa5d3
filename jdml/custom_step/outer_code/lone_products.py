"""Tells the layers of a frozen network from *lone products*, which ``precision=`` must not round.

A *product* is a matmul or a convolution. Both kinds multiply examples by an array of the step's
arguments, outside of its losses::

    targets = relu(x @ teacher[0]) @ teacher[1]     # two layers of a network
    velocity = (x @ transition - x) / dt            # a lone product, as in a linear simulator

A *network* has two products in sequence, with different weights and a nonlinear function between
them. It also has the adjacent products whose weights are in the same argument, such as a head. The
trained model and its copies have no lone products, because a policy and its reference must round
as the loss does. A copy is recognized by the source line and the shape of a trained product.
"""

from collections.abc import Hashable
from typing import NamedTuple

from jax.extend.core import Jaxpr, JaxprEqn

from jdml.custom_step.analysis.roles import StepAnalysis
from jdml.custom_step.equation_paths import EquationPath, to_label_rule
from jdml.custom_step.gradient_call import find_gradient_calls, gradient_p
from jdml.tracing.components import find_components
from jdml.tracing.dataflow import NO_LABELS, Labels, propagate_labels
from jdml.tracing.linearity import is_affine
from jdml.tracing.primitives import CONTROL_FLOW, get_op_kind, is_contraction
from jdml.tracing.walk import describe_location, get_shape, get_size


class _Output(NamedTuple):
    """The label of an array that comes from a product, with no other product in between."""

    product: EquationPath
    is_activated: bool


class _Link(NamedTuple):
    """Two products in sequence, and whether a nonlinear function lies between them."""

    first: EquationPath
    second: EquationPath
    is_activated: bool


def find_lone_products(
    step: Jaxpr, analysis: StepAnalysis, weight_positions: dict[EquationPath, int]
) -> set[EquationPath]:
    """Returns the lone products, given product → position of its weight operand."""
    products = _ProductSequence(step, analysis, weight_positions)
    frozen = {path for path in products.leaves if products.leaves[path].isdisjoint(analysis.params)}
    links = [link for link in products.links if {link.first, link.second} <= frozen]
    in_networks: set[EquationPath] = set()
    for link in links:
        if link.is_activated and products.has_different_weights(link):
            in_networks.update((link.first, link.second))
    neighbors = [(link.first, link.second) for link in links if products.shares_argument(link)]
    groups = find_components(list(frozen), neighbors)
    lone = {path for group in groups if in_networks.isdisjoint(group) for path in group}
    trained = _identify_trained_products(step) if lone else set()
    return {path for path in lone if _identify(path[-1], weight_positions[path]) not in trained}


def _identify(product: JaxprEqn, weight_position: int) -> Hashable:
    return describe_location(product), weight_position, get_shape(product.invars[weight_position])


def _identify_trained_products(step: Jaxpr) -> set[Hashable]:
    """Describes the losses' products by each operand that depends on the parameters."""
    found: set[Hashable] = set()

    def record(equation: JaxprEqn, operands: list[Labels]) -> None:
        if is_contraction(equation):
            found.update(_identify(equation, position) for position in (0, 1) if operands[position])

    for call in find_gradient_calls(step):
        loss = call.params["loss"]
        labels = [NO_LABELS] * len(call.invars)
        labels[: loss.num_params] = [frozenset({"parameters"})] * loss.num_params
        propagate_labels(loss.jaxpr, labels, record)
    return found


class _ProductSequence:
    """Follows the weights to the products, and the result of each product to the next ones.

    Attributes:
      leaves: For each product, the indices of the leaves from which its weight is computed.
      links: The pairs of products in sequence.
    """

    def __init__(
        self, step: Jaxpr, analysis: StepAnalysis, weight_positions: dict[EquationPath, int]
    ) -> None:
        self.leaves: dict[EquationPath, set[int]] = {}
        self.links: set[_Link] = set()
        self._analysis = analysis
        self._weight_positions = weight_positions
        labels = [NO_LABELS] * len(analysis.leaves)
        for index in analysis.weights:
            labels[index] = frozenset({index})
        propagate_labels(step, labels, to_label_rule(self._visit))

    def has_different_weights(self, link: _Link) -> bool:
        """Checks for two leaves, or for slices of one, as in a scan over stacked layers."""
        leaves = self.leaves[link.first]
        if leaves != self.leaves[link.second]:
            return True
        weight = link.first[-1].invars[self._weight_positions[link.first]]
        return any(self._analysis.leaves[index].size > get_size(weight) for index in leaves)

    def shares_argument(self, link: _Link) -> bool:
        """Checks whether one argument of the step holds weights of both products."""
        infos = self._analysis.step.infos
        arguments = {infos[index].argument for index in self.leaves[link.first]}
        return any(infos[index].argument in arguments for index in self.leaves[link.second])

    def _visit(self, path: EquationPath, operands: list[Labels]) -> list[Labels] | None:
        equation = path[-1]
        if path in self._weight_positions:
            return [self._record_product(path, operands)]
        if equation.primitive is gradient_p:
            return [NO_LABELS] * len(equation.outvars)
        if get_op_kind(equation) in CONTROL_FLOW:
            return None
        from_products = []
        for position, labels in enumerate(operands):
            if any(isinstance(label, _Output) for label in labels):
                from_products.append(position)
        if not from_products or is_affine(equation, from_products):
            return None
        activated = frozenset(map(_activate, NO_LABELS.union(*operands)))
        return [activated] * len(equation.outvars)

    def _record_product(self, path: EquationPath, operands: list[Labels]) -> Labels:
        weight_position = self._weight_positions[path]
        leaves = self.leaves.setdefault(path, set())
        leaves.update(label for label in operands[weight_position] if isinstance(label, int))
        for label in operands[1 - weight_position]:
            if isinstance(label, _Output):
                self.links.add(_Link(label.product, path, label.is_activated))
        return frozenset({_Output(path, is_activated=False)})


def _activate(label: Hashable) -> Hashable:
    return label._replace(is_activated=True) if isinstance(label, _Output) else label
