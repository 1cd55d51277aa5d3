"""The pass ``parallel_scans``, against JAX's own associative scans and cumulative operations."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.interpreters.partial_eval import dce_jaxpr

from jdml.compiler.analysis.associative_scans import is_in_associative_scan
from jdml.compiler.loss_passes.scans.rewrite import has_scans, parallelize_scans
from jdml.sharding import make_mesh
from jdml.tracing.interpret import evaluate
from jdml.tracing.walk import walk_equations

scan = jax.lax.associative_scan


def linear(first, second):
    return first[0] * second[0], second[0] * first[1] + second[1]


def affine(first, second):
    return second[0] @ first[0], jnp.einsum("tij,tj->ti", second[0], first[1]) + second[1]


def recurrence(a, b, **options):
    return scan(linear, (a, b), **options)[1]


def segments(a, b):
    def combine(first, second):
        value = jnp.where(second["starts"], second["sum"], first["sum"] + second["sum"])
        return {"starts": first["starts"] | second["starts"], "sum": value}

    result = scan(combine, {"starts": a > 0.8, "sum": b})
    return result["sum"] * result["starts"]


def weighted_mean(a, b):
    """Zeros as padding would give NaNs."""

    def combine(first, second):
        total = first[0] + second[0]
        return total, (first[0] * first[1] + second[0] * second[1]) / total

    return scan(combine, (a, b))[1]


def closes_over_array(a, b):
    return scan(lambda first, second: first + second + a[0], b)


def in_layers(a, b):
    layer = jax.checkpoint(lambda h, _: (jax.jit(recurrence)(a, h) / 2, None))
    return jax.lax.scan(layer, b, length=2)[0]


def mapped_late(a, b):
    """``vmap`` moves the mapped dim of ``b`` in the first level, and the sizes do not show it."""
    return jax.vmap(recurrence, in_axes=(None, 2))(a[..., 0], b)


SCANS = {
    "linear": recurrence,
    "reverse": functools.partial(recurrence, reverse=True),
    "last_dim": lambda a, b: recurrence(a.T, b.T, axis=-1),
    "both_results": lambda a, b: jnp.stack(scan(linear, (a, b), reverse=True)),
    "matrices": lambda a, b: scan(affine, (a / 2, b[..., 0]))[1],
    "segments": segments,
    "weighted_mean": weighted_mean,
    "closure": closes_over_array,
    "custom_derivative": lambda a, b: scan(jnp.logaddexp, a * b),
    "one_after_another": lambda a, b: functools.reduce(lambda h, _: recurrence(a, h), "12", b),
    "layers": in_layers,
    "vmap": jax.vmap(functools.partial(recurrence, reverse=True), in_axes=1),
    "vmap_late": mapped_late,
    "cumprod": lambda a, b: jnp.cumprod(a + 0.4, axis=0) * b,
    "cummax_with_ties": lambda a, b: jax.lax.cummax(a + jax.lax.stop_gradient(b.round() - a)),
    "cummin": lambda a, b: jax.lax.cummin(a * b, reverse=True),
    "cumlogsumexp": lambda a, b: jax.lax.cumlogsumexp((a * b).T, axis=2, reverse=True),
}


def draw(length):
    random = np.random.default_rng(0)
    shape = (length, 2, 2)
    return random.uniform(0.2, 1, shape).astype("float32"), random.normal(size=shape).astype("f4")


def without_dead_code(function):
    def pruned(*arguments):
        jaxpr, _ = dce_jaxpr(jax.make_jaxpr(function)(*arguments), [True], instantiate=True)
        return evaluate(jaxpr, arguments)[0]

    return pruned


def rewrite(function):
    return parallelize_scans(function, make_mesh({"data": 2, "seq": 4}))


def has_interleaving(function, arguments):
    equations = walk_equations(jax.make_jaxpr(function)(*arguments))
    pads = [x.params["padding_config"] for x in equations if x.primitive.name == "pad"]
    return any(interior for config in pads for *_, interior in config)


def differentiate(function):
    def loss(a, b):
        result = function(a, b)
        return jnp.sum(result * np.cos(np.arange(result.size)).reshape(result.shape)), result

    return jax.grad(loss, (0, 1), has_aux=True)


def assert_same(function, rewritten, arguments):
    expected = jax.tree.leaves(jax.jit(differentiate(function))(*arguments))
    actual = jax.tree.leaves(jax.jit(differentiate(rewritten))(*arguments))
    for result, reference in zip(actual, expected, strict=True):
        assert np.isfinite(result).all()
        # The gradients add up their float32 terms in another order.
        np.testing.assert_allclose(result, reference, atol=1e-5 * np.abs(reference).max())


def test_a_recurrence_keeps_its_values():
    a, b = draw(16)
    rewritten = rewrite(without_dead_code(recurrence))
    expected = b.copy()
    for position in range(1, len(b)):
        expected[position] += a[position] * expected[position - 1]
    assert not has_interleaving(rewritten, (a, b))
    np.testing.assert_allclose(jax.jit(rewritten)(a, b), expected, atol=1e-5)  # float32


@pytest.mark.slow
@pytest.mark.parametrize("name", SCANS)
def test_values_and_gradients_stay(name):
    """The devices do not divide the length, and the unused results are removed, as in a step."""
    arguments = draw(27)
    rewritten = rewrite(without_dead_code(SCANS[name]))
    assert has_scans(jax.make_jaxpr(SCANS[name])(*arguments))
    assert not has_interleaving(differentiate(rewritten), arguments)
    assert not has_interleaving(rewrite(SCANS[name]), arguments)
    assert_same(SCANS[name], rewritten, arguments)


@pytest.mark.slow
@pytest.mark.parametrize("length", [16, 100, 257])
def test_operands_are_grouped_as_in_jax(length):
    """A function of integers that is not associative shows every difference."""
    numbers = np.arange(length, dtype="int32")
    for reverse in (False, True):
        function = functools.partial(scan, lambda x, y: 3 * x + 5 * y, reverse=reverse)
        assert not has_interleaving(rewrite(function), [numbers])
        expected = jax.jit(function)(numbers)
        np.testing.assert_array_equal(jax.jit(rewrite(function))(numbers), expected)


@pytest.mark.slow
def test_padding_does_not_overflow():
    a, b = draw(17)
    a[-1] = 1e30
    assert_same(SCANS["cumprod"], rewrite(SCANS["cumprod"]), (a, b))


@pytest.mark.parametrize(
    "make_combine",
    [
        lambda a: lambda x, y: x * 0.5 ** len(x) + y,
        lambda a: lambda x, y: x * (1 + (len(x) > 8)) + y,
        lambda a: lambda x, y: x * a[len(x)] + y,
        lambda a: lambda x, y: x + y + jax.random.normal(jax.random.key(0), x.shape),
    ],
    ids=["literal", "first_level", "closure", "random"],
)
def test_a_function_that_depends_on_the_level_stays(make_combine):
    assert has_interleaving(rewrite(lambda a, b: scan(make_combine(a), b)), draw(32))


def test_only_the_equations_of_a_scan_are_recognized():
    def function(a, b):
        return jnp.sin(recurrence(jnp.cos(a), b))

    for traced in (function, rewrite(function)):
        equations = jax.make_jaxpr(traced)(*draw(16)).eqns
        others = [x.primitive.name for x in equations if not is_in_associative_scan(x)]
        assert others == ["cos", "sin"]
