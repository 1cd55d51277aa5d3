"""The links between dims, and the NumPy rules built on them, hold for the real operations."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax import lax

from jdml.tracing.constant_folding import fold, undo_broadcast
from jdml.tracing.dim_links import dim_links, get_aligned_dims, get_mixed_dims
from jdml.tracing.dim_rules import LinkKind
from jdml.tracing.primitives import PRIMITIVE_KINDS, OpKind
from jdml.tracing.walk import get_shape

GATHER = lax.GatherDimensionNumbers((2, 3), (1,), (1, 2), (0,), (1,))
SCATTER = lax.ScatterDimensionNumbers(*GATHER)

# Each case has the operands' shapes, and the first letters of its links' kinds. Equal sizes make
# sure that a link to the wrong dim changes values, and not only shapes.
CASES = {
    "add": (lax.add, [(3, 1, 3), (3, 3, 1)], "AAA"),
    "transpose": (lambda x: lax.transpose(x, (1, 2, 0)), [(3, 3, 3)], "AAA"),
    "broadcast": (lambda x: lax.broadcast_in_dim(x, (3,) * 4, (0, 2, 3)), [(3, 1, 3)], "AAAA"),
    "reshape": (lambda x: lax.reshape(x, (3, 1, 9, 3)), [(3, 3, 3, 3)], "ARA"),
    "transposing reshape": (lambda x: lax.reshape(x, (3, 9), (2, 0, 1)), [(3, 3, 3)], "AR"),
    "squeeze": (lambda x: lax.squeeze(x, [1]), [(3, 1, 3)], "AA"),
    "stack": (lambda *xs: jnp.stack(xs, 1), [(2, 2), (2, 2)], "AA"),
    "unstack": (lambda x: jnp.unstack(x, axis=1), [(2, 2, 2)], "AA"),
    "bitcast": (lambda x: lax.bitcast_convert_type(x, jnp.uint8), [(4, 4)], "AA"),
    "slice": (lambda x: lax.slice(x, (0, 1, 0), (3, 3, 3), (1, 1, 2)), [(3, 3, 3)], "ASI"),
    "dynamic slice": (lambda x: lax.dynamic_slice(x, (1, 1), (3, 2)), [(3, 3)], "AS"),
    "update": (lambda x, y: lax.dynamic_update_slice(x, y, (1, 1)), [(3, 3), (3, 2)], "AS"),
    "pad": (lambda x: lax.pad(x, 0.0, [(0, 0, 0), (1, -1, 0), (0, -2, 1)]), [(3, 3, 3)], "ASI"),
    "concatenate": (lambda *xs: lax.concatenate(xs, 1), [(3, 3), (3, 3)], "AS"),
    "split": (lambda x: lax.split(x, (1, 2)), [(3, 3)], "SA"),
    "tile": (lambda x: lax.tile(x, (1, 2)), [(3, 3)], "AS"),
    "rev": (lambda x: lax.rev(x, [0]), [(3, 3)], "MA"),
    "sum": (lambda x: lax.reduce_sum(x, (1,)), [(3, 3, 3)], "AAR"),
    "argmax": (lambda x: lax.argmax(x, 0, jnp.int32), [(3, 3)], "AR"),
    "reduce": (lambda x: lax.reduce(x, 0.0, lambda a, b: a + b, [0]), [(3, 3)], "AR"),
    "cumsum": (lambda x: lax.cumsum(x, 1), [(3, 3)], "AM"),
    "sort": (lambda x, y: lax.sort((x, y), 0), [(3, 3), (3, 3)], "MA"),
    "top_k": (lambda x: lax.top_k(x, 3), [(3, 3)], "AM"),
    "fft": (lambda x: lax.fft(x, "rfft", (4,)), [(3, 4)], "AM"),
    "pooling": (
        lambda x: lax.reduce_window(x, 0.0, lax.add, (1, 2, 1), (1, 1, 2), "SAME"),
        [(3, 3, 3)],
        "AMI",
    ),
    "matmul": (
        lambda x, y: lax.dot_general(x, y, (([0], [2]), ([2], [1]))),
        [(3,) * 3] * 2,
        "AAAR",
    ),
    "convolution": (lambda x, y: lax.conv(x, y, (1,), "SAME"), [(3, 3, 3)] * 2, "ARA"),
    "grouped convolution": (
        lambda x, y: lax.conv_general_dilated(x, y, (1,), "SAME", feature_group_count=3),
        [(3, 3, 3), (3, 1, 3)],
        "AI",
    ),
    "gather": (
        lambda x, i: lax.gather(x, i.astype(int), GATHER, (1, 1, 2, 3), mode="clip"),
        [(3, 3, 3, 3), (3, 3, 2)],
        "IAAA",
    ),
    "scatter": (
        lambda x, i, y: lax.scatter_add(x, i.astype(int), y, SCATTER, mode="clip"),
        [(3, 3, 3, 3), (3, 3, 2), (3, 3, 2, 3)],
        "IARAI",
    ),
    "solve": (lambda x, y: lax.linalg.triangular_solve(x + 1, y), [(3, 3, 3)] * 2, "A"),
}


def trace(name):
    """Returns the last equation of a case that has links, with random values for its operands."""
    function, shapes, _ = CASES[name]
    jaxpr = jax.make_jaxpr(function)(*(jax.ShapeDtypeStruct(x, "float32") for x in shapes))
    equation = jaxpr.eqns[-1]
    while "jaxpr" in equation.params and not dim_links(equation):
        equation = equation.params["jaxpr"].eqns[-1]
    random = np.random.default_rng(0)
    values = [random.uniform(1, 3, get_shape(x)).astype(x.aval.dtype) for x in equation.invars]
    return equation, values


def run(equation, operands):
    results = equation.primitive.bind(*operands, **equation.params)
    return list(map(np.asarray, results if equation.primitive.multiple_results else [results]))


def roll(arrays, dims):
    return [x if dim is None else np.roll(x, 1, dim) for x, dim in zip(arrays, dims, strict=True)]


@pytest.mark.parametrize("name", CASES)
def test_permuting_linked_dims_commutes_with_the_operation(name):
    equation, operands = trace(name)
    links = dim_links(equation)
    assert "".join(link.kind.name[0] for link in links) == CASES[name][2]
    results = run(equation, operands)
    for kind, dims in links:
        # The position of a maximum is the one reduction that depends on the order.
        if kind is LinkKind.ALIGNED or (kind is LinkKind.REDUCED and name != "argmax"):
            found = run(equation, roll(operands, dims[: len(operands)]))
            for x, wanted in zip(found, roll(results, dims[len(operands) :]), strict=True):
                np.testing.assert_allclose(x, wanted, rtol=1e-5)  # Sums change their order.


def test_random_reshapes_agree_with_numpy():
    random = np.random.default_rng(0)
    for _ in range(50):
        factors = random.integers(1, 4, size=5)
        old, new = (
            [int(x.prod()) for x in np.split(factors, np.sort(random.integers(6, size=2)))]
            for _ in range(2)
        )
        order = tuple(map(int, random.permutation(3)))
        x = random.normal(size=np.where(random.random(3) < 0.3, 1, old)).astype(np.float32)
        x = np.broadcast_to(x, old).transpose(np.argsort(order))
        params = {"new_sizes": tuple(new), "dimensions": order, "sharding": None}
        (equation,) = jax.make_jaxpr(functools.partial(lax.reshape_p.bind, **params))(x).eqns
        wanted = x.transpose(order).reshape(new)
        np.testing.assert_array_equal(
            np.broadcast_to(fold(equation, [undo_broadcast(x)]), new), wanted
        )
        # The first of n equal blocks has the same elements on both sides.
        for _, (old_dim, new_dim) in dim_links(equation):
            count = np.gcd(x.shape[old_dim], new[new_dim])
            blocks = np.split(x, count, old_dim)[0], np.split(wanted, count, new_dim)[0]
            np.testing.assert_array_equal(*(np.sort(block, None) for block in blocks))


@pytest.mark.parametrize("name", ["add", "broadcast", "concatenate", "squeeze", "transpose"])
def test_folding_with_numpy_gives_the_result_of_xla(name):
    equation, operands = trace(name)
    (wanted,) = run(equation, operands)
    np.testing.assert_array_equal(np.broadcast_to(fold(equation, operands), wanted.shape), wanted)


def test_folding_integer_arithmetic_gives_the_result_of_xla():
    x = np.array([-7, -1, 0, 5, 2**31 - 1], np.int32)  # The last one overflows.
    y = np.array([2, 3, 1, 2, 3], np.int32)

    def compute(x, y):
        binary = lax.add, lax.sub, lax.mul, lax.div, lax.rem, lax.shift_right_arithmetic
        return [*(f(x, y) for f in binary), lax.sign(x), lax.clamp(x, y, x)]

    jaxpr = jax.make_jaxpr(compute)(x, y).jaxpr
    values = dict(zip(jaxpr.invars, (x, y), strict=True))
    for equation, wanted in zip(jaxpr.eqns, jax.jit(compute)(x, y), strict=True):
        np.testing.assert_array_equal(fold(equation, map(values.get, equation.invars)), wanted)


def test_the_summaries_of_links():
    transpose, _ = trace("transpose")
    assert list(get_aligned_dims(transpose).values()) == [1, 2, 0]
    assert list(get_aligned_dims(transpose, source=-1, target=0).values()) == [2, 0, 1]
    assert get_mixed_dims(trace("matmul")[0]) == [0]
    assert get_mixed_dims(trace("pooling")[0]) == [1]


def test_every_primitive_that_moves_elements_has_a_case():
    tested = {trace(name)[0].primitive.name for name in CASES}
    assert {x for x, kind in PRIMITIVE_KINDS.items() if kind is OpKind.REARRANGE} <= tested
