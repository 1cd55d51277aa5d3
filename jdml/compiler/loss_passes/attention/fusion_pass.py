"""The jaxpr pass that replaces ``softmax(q @ k.T) @ v`` with one fused attention call.

The pass walks the equations in order, recursing into calls, scans and conds, and records for each
variable either:

- ``TrackedScores``, if it derives from a batched matmul and so may be attention scores; or
- a ``SymbolicArray``, the expression graph that computes it, in case it turns out to be a mask.

When a softmax output reaches a second matmul, ``matching`` checks the pattern. On success that
matmul is replaced, and dead code elimination removes the scores. Otherwise the equations are left
unchanged and the reason is recorded. Results of unknown primitives are treated as opaque arrays.
"""

import functools
import re
from collections.abc import Callable, Hashable, Iterator, Sequence
from typing import Any, NamedTuple

from jax.ad_checkpoint import Recompute
from jax.extend import core
from jax.extend.core import Jaxpr, JaxprEqn, Literal, Var

from jdml._internals.equations import is_jax_softmax
from jdml.compiler.analysis.symbolic_arrays import (
    SymbolicArray,
    SymbolicArrayFactory,
    make_opaque_array,
)
from jdml.compiler.loss_passes.attention import scores
from jdml.compiler.loss_passes.attention.constants import ConstantEvaluator
from jdml.compiler.loss_passes.attention.cudnn_calls import (
    is_cudnn_attention,
    match_cudnn_call,
    unwrap_cudnn_vjp,
)
from jdml.compiler.loss_passes.attention.mask_operands import (
    RewriteFrame,
    can_add_operands,
    replace_body_arguments,
    replace_call_operands,
)
from jdml.compiler.loss_passes.attention.matching import match_attention
from jdml.compiler.loss_passes.attention.repeated_keys import mark_repeated_keys
from jdml.compiler.loss_passes.attention.replacement import FusedAttentionSpec
from jdml.compiler.loss_passes.attention.report import (
    CannotFuseError,
    FusionObstacle,
    Site,
    require,
    suggest_change,
)
from jdml.compiler.loss_passes.attention.scores import SoftmaxStage, TrackedScores
from jdml.kernels.attention.whole import MIN_LENGTH
from jdml.tracing.dataflow import collect_inputs, remove_dead_code
from jdml.tracing.interpret import get_constants, is_plain_call
from jdml.tracing.primitives import (
    OpKind,
    get_equation_params,
    get_op_kind,
    get_primitive_name,
    is_checkpoint,
    is_full_remat,
)
from jdml.tracing.scopes import QUERY_BLOCKS_SCOPE
from jdml.tracing.signature import program_signature
from jdml.tracing.walk import (
    Atom,
    get_bodies,
    get_name_stack,
    get_scan_counts,
    replace_body,
    replace_equations,
    source_line,
    walk_equations,
)

VariableInfo = SymbolicArray | TrackedScores | None
"""The pass's record for a variable, or None if it has no information."""

FusionCheck = Callable[[FusedAttentionSpec, bool], None]
"""``check(attention, calls_cudnn)`` raises ``CannotFuseError`` to veto a valid replacement."""


class FusionResult(NamedTuple):
    """The result of the pass for one jaxpr.

    Attributes:
      jaxpr: The rewritten jaxpr.
      results: The pass's record for each output.
      sites: A report entry for each attention found, fused or not, at any nesting depth.
      captured: Arrays of an enclosing jaxpr that the new equations read. The caller must add their
        variables to the jaxpr's arguments.
    """

    jaxpr: Jaxpr
    results: Sequence[VariableInfo]
    sites: Sequence[Site]
    captured: dict[SymbolicArray, Var]


class _FusionCandidate(NamedTuple):
    """One occurrence of attention, with either a replacement or the reason why it has none.

    Attributes:
      last: The equation to replace: the second matmul, or a cuDNN call.
      weights: The softmax output, or None for a cuDNN call.
      attention: What was matched, even if it is not replaced.
    """

    last: JaxprEqn
    weights: TrackedScores | None
    attention: FusedAttentionSpec | None
    replacement: JaxprEqn | None = None
    obstacle: FusionObstacle | None = None

    def make_site(self, device: Any) -> Site:
        site = Site(source_line(self.last), self.weights.num_bytes if self.weights else 0)
        if self.attention is not None:
            # A cuDNN call has no unfused form.
            is_slow = self.weights is not None and self.attention.has_slow_tiles(device)
            choice = self.attention.choose_implementation(device)
            site = site._replace(choice=choice, has_slow_tiles=is_slow)
        if self.obstacle is None:
            return site
        has_soft_cap = self.attention is not None and self.attention.softcap is not None
        change = suggest_change(self.last, self.obstacle, has_soft_cap)
        return site._replace(reason=self.obstacle.value, change=change)


def fuse_jaxpr(
    jaxpr: Jaxpr, is_weight: Sequence[bool], check: FusionCheck, device: Any
) -> FusionResult:
    """Fuses the attention in a traced loss. ``is_weight`` has one flag per input of the jaxpr."""
    pairs = zip(jaxpr.invars, is_weight, strict=True)
    arguments = [make_opaque_array(x.aval, 0, is_data=not is_trained) for x, is_trained in pairs]
    return _FusionPass(check, device).run(jaxpr, arguments, RewriteFrame())


class _FusionPass:
    """An abstract interpreter whose caches are shared by a jaxpr and its nested bodies."""

    def __init__(self, check: FusionCheck, device: Any) -> None:
        self._device = device
        self._check = check
        self._arrays, self._constants = SymbolicArrayFactory(), ConstantEvaluator()
        self._bodies: dict[Hashable, Jaxpr] = {}

    def run(
        self, jaxpr: Jaxpr, arguments: Sequence[VariableInfo], frame: RewriteFrame
    ) -> FusionResult:
        """Rewrites one jaxpr. ``arguments`` describes its leading inputs; the rest are opaque.

        ``frame`` collects the equations of the new jaxpr, and ``frame.materialize`` provides a
        variable for a mask, by recomputing it or capturing it from the enclosing jaxpr.
        Replacements are applied only after the last equation, when it is known whether anything
        else reads the scores.
        """
        known: dict[Var, VariableInfo] = {}
        producers = {x: equation for equation in jaxpr.eqns for x in equation.outvars}

        def write(variables: Sequence[Var], values: Sequence[VariableInfo]) -> None:
            for i, variable in enumerate(variables):
                value = values[i] if i < len(values) else None
                # An expression over opaque arrays inside a call cannot be recomputed outside of
                # that call, so it becomes opaque too.
                if value is None or (
                    isinstance(value, SymbolicArray) and value.depth > frame.depth
                ):
                    value = make_opaque_array(variable.aval, frame.depth)
                if isinstance(value, SymbolicArray) and not isinstance(variable, core.DropVar):
                    frame.variables.setdefault(value, variable)
                known[variable] = value

        def read(atom: Atom) -> VariableInfo:
            if isinstance(atom, Literal):
                return self._arrays.from_constant(atom.val, atom.aval)
            return known[atom]

        write(jaxpr.invars, arguments)
        for variable, value in get_constants(jaxpr).items():
            write([variable], [self._arrays.from_constant(value, variable.aval)])
        candidates, sites = [], []
        for equation in jaxpr.eqns:
            operands = list(map(read, equation.invars))
            results: Sequence[VariableInfo] = ()
            is_matmul = get_primitive_name(equation) == "dot_general"
            multiplies_weights = is_matmul and any(map(_is_softmax_output, operands))
            if QUERY_BLOCKS_SCOPE in get_name_stack(equation):
                pass  # This is jdml's blockwise attention, which already stores no scores.
            elif get_op_kind(equation) in (OpKind.CALL, OpKind.SCAN, OpKind.COND):
                equation, results, inner_sites = self._rewrite_call(equation, operands, frame)
                sites += inner_sites
            elif multiplies_weights and not _has_summed_dims(equation):
                results = [scores.propagate(equation, operands)]
            elif multiplies_weights or is_cudnn_attention(equation):
                candidates.append(self._try_to_fuse(equation, read, frame, producers))
            elif is_matmul:
                results = [scores.start_tracking(equation)]
            elif any(isinstance(x, TrackedScores) for x in operands):
                results = [scores.propagate(equation, operands)]
            else:
                results = self._arrays.from_equation(equation, operands)
            frame.equations.append(equation)
            write(equation.outvars, results)
        outputs = jaxpr.outvars
        candidates = _reject_reused_scores(frame.equations, outputs, candidates)
        sites += [x.make_site(self._device) for x in _merge_derivatives(candidates, frame)]
        if any(site.reason is None for site in sites):  # Some attention was fused.
            jaxpr = replace_equations(
                jaxpr, _apply_replacements(frame.equations, outputs, candidates)
            )
        return FusionResult(jaxpr, list(map(read, outputs)), sites, frame.captured)

    def _try_to_fuse(
        self, last: JaxprEqn, read: Callable[[Atom], Any], frame: RewriteFrame, producers: Any
    ) -> _FusionCandidate:
        """Builds the replacement for the attention that ends at ``last``, or records why not."""
        operands = list(map(read, last.invars))
        attention = None
        weights = None if is_cudnn_attention(last) else next(filter(_is_softmax_output, operands))
        try:
            if weights is None:
                match = match_cudnn_call(last, operands, self._constants)
            else:
                find_scalar = functools.partial(self._find_scalar, read)
                match = match_attention(
                    last, operands.index(weights), weights, self._constants, producers, find_scalar
                )
            match = mark_repeated_keys(match, read)
            attention = match.attention
            require(attention.length >= MIN_LENGTH, FusionObstacle.SHORT)
            self._check(attention, weights is None)
            sources = [frame.materialize(view.array) for view in match.sources]
        except CannotFuseError as error:
            return _FusionCandidate(last, weights, attention, obstacle=error.args[0])
        return _FusionCandidate(last, weights, attention, match.make_equation(last, sources))

    def _find_scalar(self, read: Callable[[Atom], VariableInfo], variable: Atom) -> float | None:
        array = read(variable)
        if not isinstance(array, SymbolicArray) or not array.is_constant or array.aval.size != 1:
            return None
        return min(self._constants.find_distinct_values(array) or (), default=None)

    def _rewrite_call(
        self, call: JaxprEqn, operands: Sequence[VariableInfo], frame: RewriteFrame
    ) -> tuple[JaxprEqn, Sequence[VariableInfo], list[Site]]:
        """Rewrites the bodies of a call, scan or cond.

        Returns:
          The new equation, the records for its results (empty if unknown), and the report entries
          for the attention inside it.
        """
        unwrapped = unwrap_cudnn_vjp(call) or call
        kind = get_op_kind(call)
        repeats = 1
        if kind is OpKind.SCAN:  # Only loop-invariant operands are tracked into the body.
            operands, repeats = operands[: get_scan_counts(call)[0]], call.params["length"]
        elif kind is OpKind.COND:
            operands = operands[1:]  # The first operand is the branch index.
        elif not _is_transparent(unwrapped):
            return call, self._track_through_custom_derivative(call, operands, frame), []
        outer = frame if can_add_operands(unwrapped) else None
        # If the call cannot take new operands, non-constant masks must be opaque inside it.
        if outer is None:
            operands = [
                x if not isinstance(x, SymbolicArray) or x.is_constant else None for x in operands
            ]
        is_derivative = _is_derivative(call, frame)
        body_results = [
            self.run(x.jaxpr, operands, RewriteFrame(frame.depth + 1, outer, is_derivative))
            for x in get_bodies(unwrapped)
        ]
        sites = [site for result in body_results for site in result.sites]
        if any(site.reason is None for site in sites):
            call = self._rebuild_call(unwrapped, body_results, len(operands), outer)
        if sites and _recomputes_scores(call):
            sites = [site.inside_checkpoint() for site in sites]
        line = source_line(call) if sites else ""
        sites = [x._replace(line=x.line or line, calls=x.calls * repeats) for x in sites]
        return call, body_results[0].results if kind is OpKind.CALL else (), sites

    def _rebuild_call(
        self,
        call: JaxprEqn,
        body_results: Sequence[FusionResult],
        num_shared: int,
        frame: RewriteFrame | None,
    ) -> JaxprEqn:
        """Returns the call with its rewritten bodies and the operands that they now need.

        Captured arrays become new operands. Of the first ``num_shared`` arguments, those that no
        body reads are dropped. If ``frame`` is None, the operands are left unchanged.
        """
        if frame is None:
            for body, result in zip(get_bodies(call), body_results, strict=True):
                call = replace_body(call, body._replace(jaxpr=self._deduplicate_body(result.jaxpr)))
            return call
        new_operands: dict[SymbolicArray, Atom] = {}
        used_positions: set[int] = set()
        for result in body_results:
            jaxpr = result.jaxpr
            read = set(collect_inputs(jaxpr.eqns, jaxpr.outvars))
            new_operands |= {
                x: frame.materialize(x) for x, inner in result.captured.items() if inner in read
            }
            used_positions |= {
                i for i, x in enumerate(jaxpr.invars) if x in read or i >= num_shared
            }

        def finish_body(result: FusionResult) -> Jaxpr:
            # All branches take all new operands, so a branch gets an unused variable for an array
            # that it did not capture.
            arguments = [result.captured.get(x) or Var(x.aval) for x in new_operands]
            return self._deduplicate_body(
                replace_body_arguments(result.jaxpr, arguments, sorted(used_positions))
            )

        return replace_call_operands(
            call,
            list(map(finish_body, body_results)),
            list(new_operands.values()),
            sorted(used_positions),
        )

    def _deduplicate_body(self, body: Jaxpr) -> Jaxpr:
        """Returns one shared object for equal bodies, so that JAX still compiles them once."""
        constants = get_constants(body)
        program = program_signature([*constants, *body.invars], body.eqns, body.outvars)
        return self._bodies.setdefault((program, *map(id, constants.values())), body)

    def _track_through_custom_derivative(
        self, call: JaxprEqn, operands: Sequence[VariableInfo], frame: RewriteFrame
    ) -> list[VariableInfo]:
        """Tracks scores through a call without rewriting it, so that the report can name it."""

        def mark_unfusable(values: Sequence[VariableInfo]) -> list[VariableInfo]:
            obstacle = FusionObstacle.CUSTOM_DERIVATIVE
            return [
                x.with_obstacle(obstacle) if isinstance(x, TrackedScores) else None for x in values
            ]

        arguments = mark_unfusable(operands)
        if not any(arguments):
            return []
        return mark_unfusable(
            self.run(get_bodies(call)[0].jaxpr, arguments, RewriteFrame(frame.depth + 1)).results
        )


def _is_softmax_output(operand: VariableInfo) -> bool:
    return isinstance(operand, TrackedScores) and operand.stage is SoftmaxStage.WEIGHTS


def _has_summed_dims(matmul: JaxprEqn) -> bool:
    (summed, _), _ = matmul.params["dimension_numbers"]
    return bool(summed)


def _is_transparent(call: JaxprEqn) -> bool:
    """Checks whether differentiating the call is equivalent to differentiating its body."""
    if is_jax_softmax(call):  # Its custom derivative equals the true derivative.
        return True
    return get_primitive_name(call) == "jit" or is_plain_call(call) or is_checkpoint(call)


def _recomputes_scores(call: JaxprEqn) -> bool:
    """Checks for a checkpoint whose policy saves no step of a softmax, nor a batched matmul."""
    if is_full_remat(call):
        return True
    if not is_checkpoint(call):
        return False
    policy = get_equation_params(call)["policy"]
    for equation in walk_equations(get_bodies(call)[0].jaxpr):
        if _may_compute_scores(equation):
            operands = (x.aval for x in equation.invars)
            if policy(equation.primitive, *operands, **equation.params) not in (False, Recompute):
                return False
    return True


def _may_compute_scores(equation: JaxprEqn) -> bool:
    name = get_primitive_name(equation)
    if name == "dot_general":
        _, (batch_dims, _) = equation.params["dimension_numbers"]
        return bool(batch_dims)
    # A policy can save any named array, and so also the scores.
    return name in ("exp", "div", "name", "CheckpointName")


def _reject_reused_scores(
    equations: Sequence[JaxprEqn], outputs: Sequence[Atom], candidates: list[_FusionCandidate]
) -> list[_FusionCandidate]:
    """Cancels the replacements whose scores are also used elsewhere, and so would remain."""
    remaining = (
        set(map(id, _apply_replacements(equations, outputs, candidates))) if candidates else ()
    )
    return [
        x._replace(replacement=None, obstacle=FusionObstacle.USED_ELSEWHERE)
        if x.replacement and x.weights and id(x.weights.matmul) in remaining
        else x
        for x in candidates
    ]


def _is_derivative(equation: JaxprEqn, frame: RewriteFrame) -> bool:
    """Checks whether ``jax.jvp`` or ``jax.grad`` inside the function has emitted the equation."""
    return frame.is_derivative or bool(re.search(r"\bjvp\(", get_name_stack(equation)))


def _merge_derivatives(
    candidates: Sequence[_FusionCandidate], frame: RewriteFrame
) -> Iterator[_FusionCandidate]:
    """Yields a differentiated attention once, although its derivative has similar matmuls."""
    seen_logits = set()
    for candidate in candidates:
        if candidate.weights and candidate.obstacle and _is_derivative(candidate.last, frame):
            # The attention's own matmul comes first.
            if candidate.weights.logits in seen_logits:
                continue
            seen_logits.add(candidate.weights.logits)
            if candidate.obstacle is FusionObstacle.USED_ELSEWHERE:
                candidate = candidate._replace(obstacle=FusionObstacle.DIFFERENTIATED)
        yield candidate


def _apply_replacements(
    equations: Sequence[JaxprEqn], outputs: Sequence[Atom], candidates: list[_FusionCandidate]
) -> list[JaxprEqn]:
    """Substitutes the replacement equations and removes dead code, keeping side effects."""
    replacements = {x.last: x.replacement for x in candidates}
    return remove_dead_code(
        [replacements.get(x) or x for x in equations], outputs, lambda x: x.effects
    )
