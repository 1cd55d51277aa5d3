"""A jaxpr interpreter that tracks which operation produced each NaN or infinity.

``Trainer.find_nan`` and ``jdml.jit`` use it to blame a source line. Every float array is paired
with an int32 array of *tags* of the same shape. A tag packs two *site* ids, of 15 bits each: the
operation that made the element a NaN (high bits), and the one that made the infinity that it is or
came from (low bits)::

    a = exp(x)           # overflows: no NaN, infinity from exp
    b = a - a            # NaN from sub, infinity from exp
    c = where(m, b, 0)   # the tag of b where m is true, and FINITE elsewhere

Finite elements have neither id, so a mask's -inf or a discarded NaN is never blamed. Sites are
numbered in program order, and the smallest tag wins when elements are combined. For an unknown
primitive, any input element may reach any output. The interpreter is traceable, so it runs on any
mesh.
"""

import functools
import linecache
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import Jaxpr, JaxprEqn

from jdml.tracing.interpret import bind, interpret
from jdml.tracing.primitives import OpKind, get_op_kind, get_primitive_name, is_checkpoint
from jdml.tracing.walk import get_bodies, get_scan_counts, source_line

_BITS = 15
_NO_SITE = (1 << _BITS) - 1  # The id for "none", and the mask of a tag's low bits.
_NO_NAN = _NO_SITE << _BITS  # A tag has a NaN site exactly if it is smaller than this.
FINITE = np.int32(_NO_NAN | _NO_SITE)
"""The tag of a finite element, which is larger than all other tags."""

_JAX = Path(jax.__file__).parent


class NanSite(NamedTuple):
    """An input of the program, or an operation with its ``file:line`` in user code, if any."""

    name: str
    line: str = ""
    is_input: bool = False
    is_float16: bool = False


class TaggedArray(NamedTuple):
    """An array and its tags, which are None for arrays that are not floats."""

    value: Any
    tags: jax.Array | None


class NanTracker:
    """An interpreter for tagged arrays, with the table that maps site ids to sites."""

    def __init__(self) -> None:
        self._site_ids: dict[NanSite, int] = {}

    def sites(self, tag: int) -> tuple[NanSite | None, NanSite | None]:
        """Decodes a tag into the site of the NaN and the site of the infinity; each may be None."""
        known = {number: site for site, number in self._site_ids.items()}
        return known.get(tag >> _BITS), known.get(tag & _NO_SITE)

    def describe(self, tag: int) -> list[str]:
        """Returns the lines of a message that names the sites of a tag, and quotes their code."""
        nan, infinity = self.sites(tag)
        lines = []
        if infinity is not None:
            lines += _describe_site(infinity, "an infinity")
        if nan is not None:
            lines += _describe_site(nan, "a NaN of it" if infinity else "a NaN")
        return lines

    def tag_array(self, x: Any, site: NanSite, inherited: Any = FINITE) -> TaggedArray:
        """Tags an output of ``site``, blaming it for whatever ``inherited`` does not explain."""
        if not _is_float(x):
            return TaggedArray(x, None)
        site = site._replace(is_float16=jax.typeof(x).dtype == jnp.float16)
        site_id = self._site_ids.setdefault(site, len(self._site_ids))
        assert site_id < _NO_SITE
        return TaggedArray(x, _compute_tags(x, inherited, np.int32(site_id)))

    def run(
        self,
        jaxpr: Jaxpr,
        arguments: Sequence[TaggedArray],
        call: NanSite | None = None,
    ) -> list[TaggedArray]:
        """Evaluates a jaxpr; for a nested jaxpr, ``call`` is the site of the enclosing equation."""

        def with_tags(values: Sequence[TaggedArray], line: str) -> list[TaggedArray]:
            site = NanSite("a constant", line)
            return [self.tag_array(x.value, site) if x.tags is None else x for x in values]

        outer = call.line if call else ""
        # JAX traces its own functions once, so their bodies have the line of their first call.
        file = jaxpr.debug_info.func_filename
        is_jax_internal = (
            call is not None and call.name == "jit" and Path(file or "").is_relative_to(_JAX)
        )

        def rule(equation: JaxprEqn, operands: list[TaggedArray]) -> Sequence[TaggedArray]:
            line = ("" if is_jax_internal else source_line(equation)) or outer
            with equation.ctx.manager:
                return self._apply(
                    equation, with_tags(operands, line), NanSite(get_primitive_name(equation), line)
                )

        return with_tags(interpret(jaxpr, arguments, rule, lambda x: TaggedArray(x, None)), outer)

    def _apply(
        self, equation: JaxprEqn, operands: list[TaggedArray], site: NanSite
    ) -> Sequence[TaggedArray]:
        kind, run = get_op_kind(equation), functools.partial(self.run, call=site)
        if kind is OpKind.CALL:  # the program has been differentiated, so a call is just its body
            if is_checkpoint(equation):  # Without a barrier, XLA would undo the remat.
                operands = jax.lax.optimization_barrier(operands)
            return run(get_bodies(equation)[0].jaxpr, operands)
        if kind is OpKind.COND:
            branches = [functools.partial(run, x) for x in equation.params["branches"]]
            return jax.lax.switch(operands[0].value, branches, operands[1:])
        if kind in (OpKind.SCAN, OpKind.WHILE):
            return (_scan if kind is OpKind.SCAN else _while)(equation, operands, run)
        results = bind(equation, [x.value for x in operands])
        # Move the tags like the data. Untagged operands, such as indices, keep their values.
        if _only_moves_data(equation) and all(map(_is_float, results)):
            tags = [x.value if x.tags is None else x.tags for x in operands]
            return list(map(TaggedArray, results, bind(equation, tags)))
        inherited = _propagate_tags(equation, operands, results)
        return [self.tag_array(x, site, tags) for x, tags in zip(results, inherited, strict=True)]


def _describe_site(site: NanSite, what: str) -> list[str]:
    if site.is_input:
        return [f"{site.name} holds {what} already"]
    if not site.line:
        return [f"{site.name} makes {what}, outside your code"]
    file, _, number = site.line.rpartition(":")
    source = linecache.getline(file, int(number)).strip()
    return [f"{site.line}: {site.name} makes {what}", *([f"    {source}"] if source else [])]


@jax.jit
def _compute_tags(x: jax.Array, inherited: jax.Array, site: jax.Array) -> jax.Array:
    """Returns the tags of ``x``, given the tags that it inherits from the operands.

    A NaN keeps an inherited NaN site, and an infinity keeps an inherited infinity site. If there is
    none, ``site`` is blamed.
    """
    infinity = inherited & _NO_SITE
    nan_tags = jnp.where(inherited < _NO_NAN, inherited, site << _BITS | infinity)
    infinity_tags = _NO_NAN | jnp.where(infinity == _NO_SITE, site, infinity)
    return jnp.where(jnp.isfinite(x), FINITE, jnp.where(jnp.isnan(x), nan_tags, infinity_tags))


def min_tag(tags: jax.Array | None, axes: Sequence[int] | None = None) -> Any:
    """Returns the tag of the earliest NaN along these dims, or else of the earliest infinity."""
    return FINITE if tags is None else jnp.min(tags, axes, initial=FINITE)


_Run = Callable[[Jaxpr, Sequence[TaggedArray]], list[TaggedArray]]


def _scan(equation: JaxprEqn, operands: list[TaggedArray], run: _Run) -> list[TaggedArray]:
    (num_consts, num_carry), params = get_scan_counts(equation), equation.params

    def body(
        carry: list[TaggedArray], slices: list[TaggedArray]
    ) -> tuple[list[TaggedArray], list[TaggedArray]]:
        results = run(params["jaxpr"], [*operands[:num_consts], *carry, *slices])
        return results[:num_carry], results[num_carry:]

    carry = operands[num_consts : num_consts + num_carry]
    stacked = operands[num_consts + num_carry :]
    carry, stacked = jax.lax.scan(body, carry, stacked, params["length"], params["reverse"])
    return [*carry, *stacked]


def _while(equation: JaxprEqn, operands: list[TaggedArray], run: _Run) -> list[TaggedArray]:
    params = equation.params
    body_start = params["cond_nconsts"]
    carry_start = params["cond_nconsts"] + params["body_nconsts"]

    def condition(carry: list[TaggedArray]) -> jax.Array:
        return jnp.asarray(run(params["cond_jaxpr"], [*operands[:body_start], *carry])[0].value)

    def body(carry: list[TaggedArray]) -> list[TaggedArray]:
        new = run(params["body_jaxpr"], [*operands[body_start:carry_start], *carry])
        mask = condition(carry)
        # Under a vmap, each index of the leading dims has a condition of its own.
        return jax.tree.map(
            lambda x, old: jnp.where(jax.lax.expand_dims(mask, range(mask.ndim, old.ndim)), x, old),
            new,
            carry,
        )

    return jax.lax.while_loop(lambda carry: condition(carry).any(), body, operands[carry_start:])


def _only_moves_data(equation: JaxprEqn) -> bool:
    """Checks whether an equation only moves or selects elements, and so can be applied to tags."""
    if get_op_kind(equation) is OpKind.REARRANGE:
        return get_primitive_name(equation) != "bitcast_convert_type"
    return get_primitive_name(equation) in ("select_n", "sharding_constraint")


def _propagate_tags(
    equation: JaxprEqn, operands: list[TaggedArray], results: list[Any]
) -> list[Any]:
    """Returns, for each output element, the smallest tag of the elements that it depends on."""
    kind, name, params = get_op_kind(equation), get_primitive_name(equation), equation.params
    floats = [x.tags for x in operands if x.tags is not None]
    if not floats or not any(map(_is_float, results)):
        return [FINITE] * len(results)
    tags = [x.value if x.tags is None else x.tags for x in operands]
    if kind is OpKind.GATHER:  # An out-of-bounds index gives a NaN that is blamed on the gather.
        return bind(equation, tags, params | {"fill_value": int(FINITE)})
    if kind is OpKind.ANNOTATION:
        return tags[: len(results)]
    if kind is OpKind.ELEMENTWISE:
        return [functools.reduce(jnp.minimum, floats)] * len(results)
    if name == "reduce_max":  # In a softmax, blame an overflow instead of the mask's -inf.
        x, result = operands[0].value, jnp.expand_dims(results[0], params["axes"])
        return [min_tag(jnp.where(x < result, FINITE, tags[0]), params["axes"])]
    if kind is OpKind.REDUCTION and "axes" in params:
        return [min_tag(tags[0], params["axes"])]
    if name == "dot_general" and len(floats) == 2:
        return [_propagate_matmul_tags(tags, *params["dimension_numbers"])]
    # For other operations, such as convolutions and kernels, assume that any input element may
    # reach any output.
    return [functools.reduce(jnp.minimum, map(min_tag, floats))] * len(results)


def _propagate_matmul_tags(
    tags: list[jax.Array], contracted: Sequence[Sequence[int]], batch: Sequence[Sequence[int]]
) -> jax.Array:
    """Returns the tags of a ``dot_general`` output, with dims (batch, left free, right free)."""

    def reduce_contracted(x: jax.Array, summed: Sequence[int], shared: Sequence[int]) -> jax.Array:
        free = [dim for dim in range(x.ndim) if dim not in (*summed, *shared)]
        return min_tag(x.transpose((*summed, *shared, *free)), tuple(range(len(summed))))

    left, right = map(reduce_contracted, tags, contracted, batch)
    right = jax.lax.expand_dims(right, range(len(batch[0]), left.ndim))
    return jnp.minimum(jax.lax.expand_dims(left, range(left.ndim, right.ndim)), right)


def _is_float(x: Any) -> bool:
    return jnp.issubdtype(getattr(jax.typeof(x), "dtype", bool), jnp.inexact)
