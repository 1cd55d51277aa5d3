"""Gives the *copies* of a network's layers the precision of their *originals*.

fp8 rounds so coarsely that a policy's log-probabilities must not be compared with those of its
reference in 16 bits. But a reference that the loss closes over has no weights among the arguments,
and in a rollout, the dataflow shows neither an input layer nor a head. A matmul is a copy if its
weight has the sizes of an original's, and:

- it is computed from the same array, or
- the matmul is on the same source line, or
- its line calls all the library's layers that the original's line calls, as for two ``Sequential``.

A loop may put an input layer and hidden layers of equal sizes on one line. Their copies are then
paired with them in program order. If fp8 cannot reach one call of a layer, no call of it keeps fp8.
"""

import collections
import itertools
from collections.abc import Collection, Hashable, Iterable, Mapping, Sequence
from typing import NamedTuple

from jax.extend.core import Jaxpr, JaxprEqn

from jdml.compiler.analysis.weight_sources import find_sources
from jdml.compiler.float8_dot import is_float8_dot
from jdml.compiler.loss_passes.float8 import (
    Layer,
    can_be_float8,
    find_layers,
    locate_contractions,
    replace_with_float8,
)
from jdml.tracing.dataflow import Labels
from jdml.tracing.walk import find_caller_of_jax, walk_equation_paths


class Copy(NamedTuple):
    """A copy, and the layers that may be its original."""

    layer: Layer
    originals: Sequence[Layer]


def find_copies_in_loss(jaxpr: Jaxpr, is_weight: list[bool]) -> list[Copy]:
    """Returns the copies whose weights are constants or state, in a loss that is in fp8."""
    originals = find_layers(jaxpr, is_weight)
    products = find_sources(jaxpr, is_weight)
    for layer in originals:
        del products[layer.equation]
    lines = locate_contractions(walk_equation_paths(jaxpr))
    # An operand that depends on the weights is an activation here, such as attention's keys.
    return [copy for copy in find_copies(originals, products, lines) if not copy.layer.sources]


def find_copies(
    originals: Sequence[Layer],
    products: Mapping[JaxprEqn, Sequence[Labels]],
    lines: Mapping[JaxprEqn, str],
    layers: Collection[JaxprEqn] = (),
) -> list[Copy]:
    """Returns the copies among some matmuls and convolutions.

    Args:
      originals: The layers of a loss that is in fp8, in program order.
      products: The possible copies in program order, with the sources of their operands.
      lines: The source line of each product.
      layers: The products that are known to be layers. Only these are matched by their sources,
        because an optimizer multiplies weights too.
    """
    readings: dict[JaxprEqn, list[Layer]] = {}  # Either operand may be the weight.
    for equation, sources in products.items():
        readings[equation] = [Layer(equation, x, sources[x], lines[equation]) for x in (1, 0)]
    index = _OriginalIndex(originals, itertools.chain(*readings.values()))
    groups: dict[tuple[int, ...], list[Layer]] = collections.defaultdict(list)
    for equation in products:
        finders = [index.find_by_source] if equation in layers else []
        for find, layer in itertools.product([*finders, index.find_by_line], readings[equation]):
            if matches := find(layer):
                groups[matches].append(layer)
                break
    copies: list[Copy] = []
    for matches, group in groups.items():
        candidates = [originals[match] for match in matches]
        period = _find_period([is_float8_dot(layer.equation) for layer in candidates])
        if len(group) % period:  # They cannot be paired in order.
            period = 1
        copies += [Copy(layer, candidates[i % period :: period]) for i, layer in enumerate(group)]
    return copies


def convert_copies(jaxpr: Jaxpr, copies: Sequence[Copy]) -> Jaxpr:
    """Puts those copies in fp8 whose originals are. They must already have 16 bits."""
    wanted = (x.layer for x in copies if all(is_float8_dot(y.equation) for y in x.originals))
    return replace_with_float8(jaxpr, [layer for layer in wanted if can_be_float8(layer.equation)])


def find_mismatches(originals: Sequence[Layer], copies: Sequence[Copy]) -> list[Layer]:
    """Returns the layers that must leave fp8, so that all calls of each layer round alike."""
    by_weight: dict[Hashable, list[JaxprEqn]] = collections.defaultdict(list)
    for layer in originals:
        by_weight[layer.weight_key].append(layer.equation)
    groups = list(by_weight.values())
    for copy in copies:
        groups.append([layer.equation for layer in (copy.layer, *copy.originals)])
    excluded = set(itertools.filterfalse(is_float8_dot, itertools.chain(*groups)))
    while mixed := [x for x in groups if not excluded.isdisjoint(x) and not excluded.issuperset(x)]:
        excluded.update(*mixed)
    layers = (*originals, *(copy.layer for copy in copies))
    return [x for x in layers if x.equation in excluded and is_float8_dot(x.equation)]


class _OriginalIndex:
    """Looks up the positions of a possible copy's originals in their list."""

    def __init__(self, originals: Sequence[Layer], candidates: Iterable[Layer]) -> None:
        self._originals = originals
        self._by_sizes: dict[Hashable, list[int]] = collections.defaultdict(list)
        self._by_line: dict[str, dict[Hashable, list[int]]] = collections.defaultdict(dict)
        for number, layer in enumerate(originals):
            self._by_sizes[layer.sizes].append(number)
            self._by_line[layer.line].setdefault(_describe(layer), []).append(number)
        self._add_calls_of_networks(candidates)

    def _add_calls_of_networks(self, candidates: Iterable[Layer]) -> None:
        """Gives a line the originals of another, if it has all of their library's layers."""
        # A single layer is no network, and a linear simulator may look like it.
        networks = []
        for at_line in self._by_line.values():
            numbers = itertools.chain(*at_line.values())
            if len({self._originals[number].weight_key for number in numbers}) > 1:
                networks.append(at_line)
        networks.sort(key=len, reverse=True)
        offered: dict[str, list[Hashable]] = collections.defaultdict(list)
        for layer in candidates:
            offered[layer.line].append(_describe(layer))
        for line in offered.keys() - self._by_line.keys():
            for network in networks:
                shared = [key for key in offered[line] if key in network]
                if len(shared) > 1 and set(shared) == network.keys():
                    self._by_line[line] = network
                    break

    def find_by_source(self, layer: Layer) -> tuple[int, ...]:
        numbers = self._by_sizes.get(layer.sizes, ())
        return tuple(x for x in numbers if self._originals[x].sources & layer.sources)

    def find_by_line(self, layer: Layer) -> tuple[int, ...]:
        return tuple(self._by_line[layer.line].get(_describe(layer), ()))


def _describe(layer: Layer) -> Hashable:
    return find_caller_of_jax(layer.equation), layer.weight_position, layer.sizes


def _find_period(choices: list[bool]) -> int:
    """Returns the length of the shortest list that ``choices`` repeats, as for several calls."""
    lengths = range(1, len(choices) + 1)
    return next(n for n in lengths if choices[:n] * (len(choices) // n) == choices)
