"""Splits the Optax chain's ``shard_map`` into segments that can run at different times.

A ``shard_map`` takes all gradients before it returns anything, so none of its collectives can be
ordered before a matmul of the backward pass. ``barriers.py`` divides the backward pass into rounds,
and uses this module to get one ``shard_map`` per round::

    before: w1, w2 = shard_map(update(psum(g1), psum(g2)))
    after:  s2     = shard_map(psum(g2))             # can start as soon as g2 is ready
            w1, w2 = shard_map(update(psum(g1), s2))

A region is left intact if it has ``check_vma=False``, or no collective that can finish before the
last round.
"""

import collections
from collections.abc import Sequence

import jax
from jax.extend.core import JaxprEqn, Var

from jdml.compiler.step_passes.overlap.combining import run_combined
from jdml.compiler.step_passes.overlap.regions import Segment, split_region
from jdml.tracing.dataflow import PendingEquations, collect_outputs, filter_variables
from jdml.tracing.inlining import InlinedJaxpr
from jdml.tracing.interpret import Environment, is_plain_call, run_equations
from jdml.tracing.primitives import OpKind, get_op_kind


class ExchangeRounds:
    """A schedule in which each collective finishes one round after its operands are ready.

    Args:
      equations: The equations of the Optax chain, or of a region's body.
      ready: The round in which each variable is computed. Other variables are available from the
        start.
      last: The index of the last round. Collectives due in or after it are not split off.

    Attributes:
      equations: Equivalent equations, with each region replaced by its segments.
      exchanges: For each round before the last, the collectives and segments that finish in it.
    """

    def __init__(self, equations: Sequence[JaxprEqn], ready: dict[Var, int], last: int) -> None:
        self._ready, self._last = dict(ready), last
        self.equations: list[JaxprEqn] = []
        self.exchanges: dict[int, list[JaxprEqn]] = collections.defaultdict(list)
        for equation in equations:
            # Without check_vma, the types do not show which arrays differ between devices.
            if get_op_kind(equation) is OpKind.SHARD_MAP and equation.params["check_vma"]:
                self._add_region(equation)
            else:
                self._add_unsplit(equation)

    def _add_unsplit(self, equation: JaxprEqn) -> None:
        rounds = [self._ready[x] for x in filter_variables(equation.invars) if x in self._ready]
        if not rounds:  # it reads no gradient
            self.equations.append(equation)
        elif get_op_kind(equation) is OpKind.COLLECTIVE:
            self._add(equation, max(rounds) + 1, is_exchange=True)
        else:
            self._add(equation, max(rounds), is_exchange=False)

    def _add_region(self, equation: JaxprEqn) -> None:
        """Schedules a region's body recursively, and adds one ``shard_map`` per segment."""
        body = InlinedJaxpr(equation.params["jaxpr"], is_plain_call)
        ready = {
            x: self._ready[outer]
            for x, outer in zip(body.inputs, equation.invars, strict=True)
            if isinstance(outer, Var) and outer in self._ready
        }
        inner = ExchangeRounds(body.equations, ready, self._last)
        if not inner.exchanges:
            self._add_unsplit(equation)
            return
        segments = inner.split_into_segments()
        regions = split_region(equation, body, list(segments.values()))
        for round_index, region in zip(segments, regions, strict=True):
            self._add(region, round_index, is_exchange=True)

    def _add(self, equation: JaxprEqn, number: int, is_exchange: bool) -> None:
        """Appends an equation whose results are ready in round ``number``."""
        self.equations.append(equation)
        self._ready.update(dict.fromkeys(equation.outvars, number))
        if is_exchange and number < self._last:
            self.exchanges[number].append(equation)

    def split_into_segments(self) -> dict[int, Segment]:
        """Groups the equations by the first round that needs them; the last round gets the rest."""
        segments, pending = {}, PendingEquations(self.equations)
        for index, exchanges in sorted(self.exchanges.items()):
            needed = pending.take(collect_outputs(exchanges))
            segments[index] = _make_segment(needed, exchanges)
        return segments | {self._last: Segment(pending.remaining())}


def _make_segment(equations: list[JaxprEqn], exchanges: list[JaxprEqn]) -> Segment:
    """Returns a segment that runs a round's independent collectives after its other equations."""
    preparation = [equation for equation in equations if equation not in exchanges]

    def run(_: Sequence[JaxprEqn], values: Environment) -> None:
        run_equations(preparation, values)
        if jax.sharding.get_abstract_mesh().are_all_axes_manual:
            run_combined(exchanges, values)
        else:
            run_equations(exchanges, values)

    return Segment(preparation + exchanges, run)
