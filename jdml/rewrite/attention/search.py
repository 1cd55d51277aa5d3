"""The pass that finds and replaces attention in a jaxpr, and in the bodies of its equations."""

from collections.abc import Callable, Hashable, Sequence
from typing import Any, Generic, NamedTuple

from jax.extend import core
from jax.extend.core import JaxprEqn, Literal, Var

from jdml._internals.equations import is_jax_softmax
from jdml.models.attention.whole import MIN_LENGTH
from jdml.rewrite.attention import scores
from jdml.rewrite.attention.constants import Constants
from jdml.rewrite.attention.cudnn_calls import is_cudnn, prove_cudnn, without_derivative
from jdml.rewrite.attention.formulas import Formula, Formulas, unknown
from jdml.rewrite.attention.frames import Frame, takes_more_operands, with_arguments, with_operands
from jdml.rewrite.attention.proof import prove
from jdml.rewrite.attention.replacement import Attention
from jdml.rewrite.attention.report import NotProved, Obstacle, Site, change_for, require
from jdml.rewrite.attention.scores import Scores, SoftmaxStep
from jdml.sharding.auto.positions import STRIPS
from jdml.tracing.flow import inputs_of, without_unused
from jdml.tracing.interpret import constants_of, is_plain_call
from jdml.tracing.primitives import Kind, is_checkpoint, kind_of, name_of
from jdml.tracing.signature import identity
from jdml.tracing.walk import (
    AnyJaxpr,
    Atom,
    JaxprT,
    bodies,
    open_jaxpr,
    scan_counts,
    scope_of,
    source_line,
    with_body,
    with_equations,
)

Known = Formula | Scores | None
"""What the pass knows of a variable."""

Check = Callable[[Attention, bool], None]
"""``check(attention, calls_cudnn)`` raises ``NotProved`` if a replacement is not wanted."""


class Found(NamedTuple, Generic[JaxprT]):
    """A rewritten jaxpr, what is known of its results, and the attention in it at any depth.

    It reads the variables of ``captured``, which are not yet among its arguments.
    """

    jaxpr: JaxprT
    results: Sequence[Known]
    sites: Sequence[Site]
    captured: dict[Formula, Var]


class _Ending(NamedTuple):
    """The ``last`` equation of an attention, and either a ``new`` one or an ``obstacle``.

    ``weights`` is the result of its softmax; a call of cuDNN has none.
    """

    last: JaxprEqn
    weights: Scores | None
    new: JaxprEqn | None = None
    obstacle: Obstacle | None = None

    @property
    def site(self) -> Site:
        site = Site(source_line(self.last), self.weights.num_bytes if self.weights else 0)
        if self.obstacle is None:
            return site
        change = change_for(self.last, self.obstacle)
        return site._replace(reason=self.obstacle.value, change=change)


def search(jaxpr: JaxprT, is_weight: Sequence[bool], check: Check) -> Found[JaxprT]:
    """Rewrites a traced loss; ``is_weight`` has an entry for each of its arguments."""
    pairs = zip(open_jaxpr(jaxpr).invars, is_weight, strict=True)
    arguments = [unknown(x.aval, 0, is_data=not is_trained) for x, is_trained in pairs]
    return _Search(check).run(jaxpr, arguments, Frame())


class _Search:
    """Carries formulas and scores through a jaxpr and into its calls."""

    def __init__(self, check: Check) -> None:
        self._check = check
        self._formulas, self._constants = Formulas(), Constants()
        self._bodies: dict[Hashable, AnyJaxpr] = {}

    def run(self, jaxpr: JaxprT, arguments: Sequence[Known], frame: Frame) -> Found[JaxprT]:
        """Rewrites a jaxpr, given what is known of its first arguments."""
        known: dict[Var, Known] = {}
        producers = {x: equation for equation in jaxpr.eqns for x in equation.outvars}

        def write(variables: Sequence[Var], values: Sequence[Known]) -> None:
            for i, variable in enumerate(variables):
                value = values[i] if i < len(values) else None
                # What a call has computed from arrays of its own cannot be computed outside it.
                if value is None or (isinstance(value, Formula) and value.depth > frame.depth):
                    value = unknown(variable.aval, frame.depth)
                if isinstance(value, Formula) and not isinstance(variable, core.DropVar):
                    frame.variables.setdefault(value, variable)
                known[variable] = value

        def read(atom: Atom) -> Known:
            if isinstance(atom, Literal):
                return self._formulas.of_value(atom.val, atom.aval)
            return known[atom]

        write(open_jaxpr(jaxpr).invars, arguments)
        for variable, value in constants_of(jaxpr).items():
            write([variable], [self._formulas.of_value(value, variable.aval)])
        endings, sites = [], []
        for equation in jaxpr.eqns:
            operands = list(map(read, equation.invars))
            results: Sequence[Known] = ()
            is_matmul = name_of(equation) == "dot_general"
            if STRIPS in scope_of(equation):
                pass  # jdml's own attention, which stores no scores
            elif kind_of(equation) in (Kind.CALL, Kind.SCAN, Kind.COND):
                equation, results, inside = self._enter(equation, operands, frame)
                sites += inside
            elif is_cudnn(equation) or (is_matmul and any(map(_are_weights, operands))):
                endings.append(self._ending(equation, operands, frame, producers))
            elif is_matmul:
                results = [scores.of_matmul(equation)]
            elif any(isinstance(x, Scores) for x in operands):
                results = [scores.after(equation, operands)]
            else:
                results = self._formulas.of_results(equation, operands)
            frame.equations.append(equation)
            write(equation.outvars, results)
        outputs = open_jaxpr(jaxpr).outvars
        endings = _unless_used_elsewhere(frame.equations, outputs, endings)
        sites += [ending.site for ending in endings]
        if any(site.reason is None for site in sites):
            jaxpr = with_equations(jaxpr, _replaced(frame.equations, outputs, endings))
        return Found(jaxpr, list(map(read, outputs)), sites, frame.captured)

    def _ending(self, last: JaxprEqn, operands: list[Any], frame: Frame, producers: Any) -> _Ending:
        weights = None if is_cudnn(last) else next(filter(_are_weights, operands))
        try:
            if weights is None:
                proved = prove_cudnn(last, operands, self._constants)
            else:
                proved = prove(last, operands.index(weights), weights, self._constants, producers)
            require(proved.attention.length >= MIN_LENGTH, Obstacle.SHORT)
            self._check(proved.attention, weights is None)
            sources = [frame.variable(view.formula) for view in proved.sources]
        except NotProved as error:
            return _Ending(last, weights, obstacle=error.args[0])
        return _Ending(last, weights, proved.equation(last, sources))

    def _enter(
        self, call: JaxprEqn, operands: Sequence[Known], frame: Frame
    ) -> tuple[JaxprEqn, Sequence[Known], list[Site]]:
        """The equation with rewritten bodies, its results, and the attention in it."""
        opened, kind, repeats = without_derivative(call) or call, kind_of(call), 1
        if kind is Kind.SCAN:  # only what every iteration gets unchanged stays known
            operands, repeats = operands[: scan_counts(call)[0]], call.params["length"]
        elif kind is Kind.COND:
            operands = operands[1:]
        elif not _is_transparent(opened):
            return call, self._through_custom_derivative(call, operands, frame), []
        outer = frame if takes_more_operands(opened) else None
        if outer is None:  # a mask from the batch is taken as it arrives
            operands = [
                x if not isinstance(x, Formula) or x.is_constant else None for x in operands
            ]
        found = [self.run(x.jaxpr, operands, Frame(frame.depth + 1, outer)) for x in bodies(opened)]
        sites = [site for of_body in found for site in of_body.sites]
        if any(site.reason is None for site in sites):
            call = self._with_bodies(opened, found, len(operands), outer)
        line = source_line(call) if sites else ""
        sites = [x._replace(line=x.line or line, calls=x.calls * repeats) for x in sites]
        return call, found[0].results if kind is Kind.CALL else (), sites

    def _with_bodies(
        self, call: JaxprEqn, found: Sequence[Found], num_shared: int, frame: Frame | None
    ) -> JaxprEqn:
        """The call of the rewritten bodies, without the shared operands that none of them reads."""
        if frame is None:
            for body, new in zip(bodies(call), found, strict=True):
                call = with_body(call, body._replace(jaxpr=self._shared(new.jaxpr)))
            return call
        added: dict[Formula, Atom] = {}
        used: set[int] = set()
        for new in found:
            jaxpr = open_jaxpr(new.jaxpr)
            read = set(inputs_of(jaxpr.eqns, jaxpr.outvars))
            added |= {x: frame.variable(x) for x, inner in new.captured.items() if inner in read}
            used |= {i for i, x in enumerate(jaxpr.invars) if x in read or i >= num_shared}

        def closed(new: Found) -> AnyJaxpr:
            arguments = [new.captured.get(x) or Var(x.aval) for x in added]
            return self._shared(with_arguments(new.jaxpr, arguments, sorted(used)))

        return with_operands(call, list(map(closed, found)), list(added.values()), sorted(used))

    def _shared(self, body: AnyJaxpr) -> AnyJaxpr:
        """Layers that shared a body go on sharing one, so that JAX still compiles it once."""
        inner, constants = open_jaxpr(body), constants_of(body)
        program = identity([*constants, *inner.invars], inner.eqns, inner.outvars)
        return self._bodies.setdefault((type(body), program, *map(id, constants.values())), body)

    def _through_custom_derivative(
        self, call: JaxprEqn, operands: Sequence[Known], frame: Frame
    ) -> list[Known]:
        """The scores among the results of a call that is not rewritten, for the report."""

        def blocked(values: Sequence[Known]) -> list[Known]:
            obstacle = Obstacle.CUSTOM_DERIVATIVE
            return [x.blocked(obstacle) if isinstance(x, Scores) else None for x in values]

        if not any(arguments := blocked(operands)):
            return []
        return blocked(self.run(bodies(call)[0].jaxpr, arguments, Frame(frame.depth + 1)).results)


def _are_weights(operand: Known) -> bool:
    return isinstance(operand, Scores) and operand.stage is SoftmaxStep.WEIGHTS


def _is_transparent(call: JaxprEqn) -> bool:
    """Whether the derivative of a call is that of its body."""
    if is_jax_softmax(call):  # its custom derivative is the true one
        return True
    return name_of(call) == "jit" or is_plain_call(call) or is_checkpoint(call)


def _unless_used_elsewhere(
    equations: Sequence[JaxprEqn], outputs: Sequence[Atom], endings: list[_Ending]
) -> list[_Ending]:
    """The endings, without a replacement for those whose scores would be computed anyway."""
    remaining = set(map(id, _replaced(equations, outputs, endings))) if endings else ()
    return [
        x._replace(new=None, obstacle=Obstacle.USED_ELSEWHERE)
        if x.new and x.weights and id(x.weights.matmul) in remaining
        else x
        for x in endings
    ]


def _replaced(
    equations: Sequence[JaxprEqn], outputs: Sequence[Atom], endings: list[_Ending]
) -> list[JaxprEqn]:
    """The equations with the new endings, as far as an output or an effect needs them."""
    new = {x.last: x.new for x in endings}
    return without_unused([new.get(x) or x for x in equations], outputs, lambda x: x.effects)
