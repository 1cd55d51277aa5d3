"""The pass that finds and replaces attention in a jaxpr, and in the bodies of its equations."""

from collections.abc import Callable, Hashable, Sequence
from typing import Any, Generic, NamedTuple

from jax.extend import core
from jax.extend.core import JaxprEqn, Literal, Var

from jdml._internals.equations import is_jax_softmax
from jdml.models.attention.whole import MIN_LENGTH
from jdml.rewrite.attention import scores
from jdml.rewrite.attention.constants import ConstantEvaluator
from jdml.rewrite.attention.cudnn_calls import (
    is_cudnn_attention,
    match_cudnn_call,
    unwrap_cudnn_vjp,
)
from jdml.rewrite.attention.mask_operands import (
    RewriteFrame,
    can_add_operands,
    replace_body_arguments,
    replace_call_operands,
)
from jdml.rewrite.attention.matching import match_attention
from jdml.rewrite.attention.replacement import FusedAttentionSpec
from jdml.rewrite.attention.report import (
    CannotFuseError,
    FusionObstacle,
    Site,
    require,
    suggest_change,
)
from jdml.rewrite.attention.scores import SoftmaxStage, TrackedScores
from jdml.rewrite.attention.symbolic_arrays import (
    SymbolicArray,
    SymbolicArrayFactory,
    make_opaque_array,
)
from jdml.sharding.auto.sequence_dims import QUERY_BLOCKS_SCOPE
from jdml.tracing.dataflow import collect_inputs, remove_dead_code
from jdml.tracing.interpret import get_constants, is_plain_call
from jdml.tracing.primitives import OpKind, get_op_kind, is_checkpoint, name_of
from jdml.tracing.signature import program_signature
from jdml.tracing.walk import (
    AnyJaxpr,
    Atom,
    JaxprT,
    get_bodies,
    get_name_stack,
    get_scan_counts,
    open_jaxpr,
    replace_body,
    replace_equations,
    source_line,
)

VariableInfo = SymbolicArray | TrackedScores | None
"""What the pass knows of a variable."""

FusionCheck = Callable[[FusedAttentionSpec, bool], None]
"""``check(attention, calls_cudnn)`` raises ``NotProved`` if a replacement is not wanted."""


class FusionResult(NamedTuple, Generic[JaxprT]):
    """A rewritten jaxpr, what is known of its results, and the attention in it at any depth.

    It reads the variables of ``captured``, which are not yet among its arguments.
    """

    jaxpr: JaxprT
    results: Sequence[VariableInfo]
    sites: Sequence[Site]
    captured: dict[SymbolicArray, Var]


class _FusionCandidate(NamedTuple):
    """The ``last`` equation of an attention, and either a ``new`` one or an ``obstacle``.

    ``weights`` is the result of its softmax; a call of cuDNN has none.
    """

    last: JaxprEqn
    weights: TrackedScores | None
    replacement: JaxprEqn | None = None
    obstacle: FusionObstacle | None = None

    @property
    def site(self) -> Site:
        site = Site(source_line(self.last), self.weights.num_bytes if self.weights else 0)
        if self.obstacle is None:
            return site
        change = suggest_change(self.last, self.obstacle)
        return site._replace(reason=self.obstacle.value, change=change)


def fuse_jaxpr(
    jaxpr: JaxprT, is_weight: Sequence[bool], check: FusionCheck
) -> FusionResult[JaxprT]:
    """Rewrites a traced loss; ``is_weight`` has an entry for each of its arguments."""
    pairs = zip(open_jaxpr(jaxpr).invars, is_weight, strict=True)
    arguments = [make_opaque_array(x.aval, 0, is_data=not is_trained) for x, is_trained in pairs]
    return _FusionPass(check).run(jaxpr, arguments, RewriteFrame())


class _FusionPass:
    """Carries formulas and scores through a jaxpr and into its calls."""

    def __init__(self, check: FusionCheck) -> None:
        self._check = check
        self._arrays, self._constants = SymbolicArrayFactory(), ConstantEvaluator()
        self._bodies: dict[Hashable, AnyJaxpr] = {}

    def run(
        self, jaxpr: JaxprT, arguments: Sequence[VariableInfo], frame: RewriteFrame
    ) -> FusionResult[JaxprT]:
        """Rewrites a jaxpr, given what is known of its first arguments."""
        known: dict[Var, VariableInfo] = {}
        producers = {x: equation for equation in jaxpr.eqns for x in equation.outvars}

        def write(variables: Sequence[Var], values: Sequence[VariableInfo]) -> None:
            for i, variable in enumerate(variables):
                value = values[i] if i < len(values) else None
                # What a call has computed from arrays of its own cannot be computed outside it.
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

        write(open_jaxpr(jaxpr).invars, arguments)
        for variable, value in get_constants(jaxpr).items():
            write([variable], [self._arrays.from_constant(value, variable.aval)])
        endings, sites = [], []
        for equation in jaxpr.eqns:
            operands = list(map(read, equation.invars))
            results: Sequence[VariableInfo] = ()
            is_matmul = name_of(equation) == "dot_general"
            if QUERY_BLOCKS_SCOPE in get_name_stack(equation):
                pass  # jdml's own attention, which stores no scores
            elif get_op_kind(equation) in (OpKind.CALL, OpKind.SCAN, OpKind.COND):
                equation, results, inside = self._rewrite_call(equation, operands, frame)
                sites += inside
            elif is_cudnn_attention(equation) or (
                is_matmul and any(map(_is_softmax_output, operands))
            ):
                endings.append(self._try_to_fuse(equation, operands, frame, producers))
            elif is_matmul:
                results = [scores.start_tracking(equation)]
            elif any(isinstance(x, TrackedScores) for x in operands):
                results = [scores.propagate(equation, operands)]
            else:
                results = self._arrays.from_equation(equation, operands)
            frame.equations.append(equation)
            write(equation.outvars, results)
        outputs = open_jaxpr(jaxpr).outvars
        endings = _reject_reused_scores(frame.equations, outputs, endings)
        sites += [ending.site for ending in endings]
        if any(site.reason is None for site in sites):
            jaxpr = replace_equations(jaxpr, _apply_replacements(frame.equations, outputs, endings))
        return FusionResult(jaxpr, list(map(read, outputs)), sites, frame.captured)

    def _try_to_fuse(
        self, last: JaxprEqn, operands: list[Any], frame: RewriteFrame, producers: Any
    ) -> _FusionCandidate:
        weights = None if is_cudnn_attention(last) else next(filter(_is_softmax_output, operands))
        try:
            if weights is None:
                proved = match_cudnn_call(last, operands, self._constants)
            else:
                proved = match_attention(
                    last, operands.index(weights), weights, self._constants, producers
                )
            require(proved.attention.length >= MIN_LENGTH, FusionObstacle.SHORT)
            self._check(proved.attention, weights is None)
            sources = [frame.materialize(view.array) for view in proved.sources]
        except CannotFuseError as error:
            return _FusionCandidate(last, weights, obstacle=error.args[0])
        return _FusionCandidate(last, weights, proved.make_equation(last, sources))

    def _rewrite_call(
        self, call: JaxprEqn, operands: Sequence[VariableInfo], frame: RewriteFrame
    ) -> tuple[JaxprEqn, Sequence[VariableInfo], list[Site]]:
        """The equation with rewritten bodies, its results, and the attention in it."""
        opened, kind, repeats = unwrap_cudnn_vjp(call) or call, get_op_kind(call), 1
        if kind is OpKind.SCAN:  # only what every iteration gets unchanged stays known
            operands, repeats = operands[: get_scan_counts(call)[0]], call.params["length"]
        elif kind is OpKind.COND:
            operands = operands[1:]
        elif not _is_transparent(opened):
            return call, self._track_through_custom_derivative(call, operands, frame), []
        outer = frame if can_add_operands(opened) else None
        if outer is None:  # a mask from the batch is taken as it arrives
            operands = [
                x if not isinstance(x, SymbolicArray) or x.is_constant else None for x in operands
            ]
        found = [
            self.run(x.jaxpr, operands, RewriteFrame(frame.depth + 1, outer))
            for x in get_bodies(opened)
        ]
        sites = [site for of_body in found for site in of_body.sites]
        if any(site.reason is None for site in sites):
            call = self._rebuild_call(opened, found, len(operands), outer)
        line = source_line(call) if sites else ""
        sites = [x._replace(line=x.line or line, calls=x.calls * repeats) for x in sites]
        return call, found[0].results if kind is OpKind.CALL else (), sites

    def _rebuild_call(
        self,
        call: JaxprEqn,
        found: Sequence[FusionResult],
        num_shared: int,
        frame: RewriteFrame | None,
    ) -> JaxprEqn:
        """The call of the rewritten bodies, without the shared operands that none of them reads."""
        if frame is None:
            for body, new in zip(get_bodies(call), found, strict=True):
                call = replace_body(call, body._replace(jaxpr=self._deduplicate_body(new.jaxpr)))
            return call
        added: dict[SymbolicArray, Atom] = {}
        used: set[int] = set()
        for new in found:
            jaxpr = open_jaxpr(new.jaxpr)
            read = set(collect_inputs(jaxpr.eqns, jaxpr.outvars))
            added |= {x: frame.materialize(x) for x, inner in new.captured.items() if inner in read}
            used |= {i for i, x in enumerate(jaxpr.invars) if x in read or i >= num_shared}

        def closed(new: FusionResult) -> AnyJaxpr:
            arguments = [new.captured.get(x) or Var(x.aval) for x in added]
            return self._deduplicate_body(
                replace_body_arguments(new.jaxpr, arguments, sorted(used))
            )

        return replace_call_operands(
            call, list(map(closed, found)), list(added.values()), sorted(used)
        )

    def _deduplicate_body(self, body: AnyJaxpr) -> AnyJaxpr:
        """Layers that shared a body go on sharing one, so that JAX still compiles it once."""
        inner, constants = open_jaxpr(body), get_constants(body)
        program = program_signature([*constants, *inner.invars], inner.eqns, inner.outvars)
        return self._bodies.setdefault((type(body), program, *map(id, constants.values())), body)

    def _track_through_custom_derivative(
        self, call: JaxprEqn, operands: Sequence[VariableInfo], frame: RewriteFrame
    ) -> list[VariableInfo]:
        """The scores among the results of a call that is not rewritten, for the report."""

        def blocked(values: Sequence[VariableInfo]) -> list[VariableInfo]:
            obstacle = FusionObstacle.CUSTOM_DERIVATIVE
            return [
                x.with_obstacle(obstacle) if isinstance(x, TrackedScores) else None for x in values
            ]

        if not any(arguments := blocked(operands)):
            return []
        return blocked(
            self.run(get_bodies(call)[0].jaxpr, arguments, RewriteFrame(frame.depth + 1)).results
        )


def _is_softmax_output(operand: VariableInfo) -> bool:
    return isinstance(operand, TrackedScores) and operand.stage is SoftmaxStage.WEIGHTS


def _is_transparent(call: JaxprEqn) -> bool:
    """Whether the derivative of a call is that of its body."""
    if is_jax_softmax(call):  # its custom derivative is the true one
        return True
    return name_of(call) == "jit" or is_plain_call(call) or is_checkpoint(call)


def _reject_reused_scores(
    equations: Sequence[JaxprEqn], outputs: Sequence[Atom], endings: list[_FusionCandidate]
) -> list[_FusionCandidate]:
    """The endings, without a replacement for those whose scores would be computed anyway."""
    remaining = set(map(id, _apply_replacements(equations, outputs, endings))) if endings else ()
    return [
        x._replace(replacement=None, obstacle=FusionObstacle.USED_ELSEWHERE)
        if x.replacement and x.weights and id(x.weights.matmul) in remaining
        else x
        for x in endings
    ]


def _apply_replacements(
    equations: Sequence[JaxprEqn], outputs: Sequence[Atom], endings: list[_FusionCandidate]
) -> list[JaxprEqn]:
    """The equations with the new endings, as far as an output or an effect needs them."""
    new = {x.last: x.replacement for x in endings}
    return remove_dead_code([new.get(x) or x for x in equations], outputs, lambda x: x.effects)
