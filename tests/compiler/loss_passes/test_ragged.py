"""Grouped matmuls give what JAX's ``ragged_dot_general`` gives, on the CPU and as for GPUs."""

import functools
import types

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.sharding import PartitionSpec as P

from jdml.compiler.loss_passes.ragged_dot.group import find_ragged_dots
from jdml.kernels.experts import batched
from jdml.rewrite import group_ragged_dots
from jdml.sharding import make_mesh
from jdml.tracing.walk import walk_equations
from tests.support.marks import slow

DEVICES = {name: types.SimpleNamespace(platform=name) for name in ("cpu", "gpu", "tpu")}
SIZES = np.array([7, 0, 1, 13], np.int32)  # of 24 rows, so that three belong to no group
each_platform = pytest.mark.parametrize("platform", ["cpu", "gpu"])


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch):
    """So few rows would get one block for each group, and no further ones."""
    monkeypatch.setattr(batched, "FEW_ROWS", 2)


def drawn(*shapes, dtype=np.float32):
    random = np.random.default_rng(0)
    return [random.integers(-3, 4, shape).astype(dtype) for shape in shapes]


def names_in(function, *arguments):
    return {x.primitive.name for x in walk_equations(jax.make_jaxpr(function)(*arguments))}


def assert_same(function, platform, *arguments, has_gradient=True):
    """The arrays hold small whole numbers, so that no sum is rounded."""

    def results(function):
        if not has_gradient:
            return jax.jit(function)(*arguments)

        def with_gradients(*arguments):
            result, pull = jax.vjp(function, *arguments)
            return result, pull(drawn(result.shape, dtype=result.dtype)[0])

        return jax.jit(with_gradients)(*arguments)

    grouped = group_ragged_dots(function, device=DEVICES[platform])
    assert "ragged_dot_general" not in names_in(grouped, *arguments)
    found, wanted = results(grouped), results(function)
    jax.tree.map(functools.partial(np.testing.assert_array_equal, strict=True), found, wanted)


@pytest.mark.parametrize("platform", ["gpu", slow("cpu")])
def test_any_sizes_of_the_groups(platform):
    def with_gradients(product):
        def results(sizes):
            result, pull = jax.vjp(lambda x, y: product(x, y, sizes), *drawn((24, 3), (4, 3, 5)))
            return result, pull(drawn((24, 5))[0])

        return jax.jit(results)

    grouped = group_ragged_dots(jax.lax.ragged_dot, device=DEVICES[platform])
    found, wanted = with_gradients(grouped), with_gradients(jax.lax.ragged_dot)
    for sizes in np.int32([SIZES, [0, 0, 0, 0], [0, 24, 0, 0], [20, 1, 9, 2]]):
        jax.tree.map(np.testing.assert_array_equal, found(sizes), wanted(sizes))


def general(summed, batched=((), ()), ragged=0, groups=(), sizes=SIZES):
    numbers = jax.lax.RaggedDotDimensionNumbers((summed, batched), [ragged], groups)
    return lambda x, y: jax.lax.ragged_dot_general(x, y, sizes, numbers)


TWO = np.stack([SIZES, SIZES[::-1]])
FORMS = {
    "transposed": (general(([0], [2]), ragged=1, groups=[1]), (3, 24), (5, 4, 3)),
    "two summed": (general(([1, 2], [3, 1]), groups=[0]), (24, 2, 3), (4, 3, 5, 2)),
    "dims around": (general(([3], [1]), ragged=1, groups=[0]), (2, 24, 2, 3), (4, 3, 5)),
    "own sizes": (general(([2], [1]), ragged=1, groups=[0], sizes=TWO), (2, 24, 3), (4, 3, 5)),
    "batch": (general(([2], [2]), ([0], [1]), 1, [0], TWO), (2, 24, 3), (4, 2, 3, 5)),
    "summed rows": (general(([0], [0])), (24, 3), (24, 5)),
    "summed rows, batch": (general(([2], [1]), ([0], [0]), 2, (), TWO), (2, 3, 24), (2, 24, 5)),
    "summed rows, own sizes": (general(([0, 1], [0, 1]), ragged=1, sizes=TWO), *[(2, 24, 3)] * 2),
}


@pytest.mark.slow
@pytest.mark.each_value
@each_platform
@pytest.mark.parametrize("form", FORMS)
def test_general_dimension_numbers(platform, form):
    function, *shapes = FORMS[form]  # JAX has no gradient of a sum over ragged rows
    assert_same(function, platform, *drawn(*shapes), has_gradient="summed rows" not in form)


@pytest.mark.slow
@pytest.mark.each_value
@each_platform
@pytest.mark.parametrize(
    ("dtype", "result", "factor"),
    [("bfloat16", "float32", 41), ("float64", None, 2**30 + 1)],
)
def test_a_result_keeps_the_bits_of_its_dtype(platform, dtype, result, factor):
    with jax.enable_x64(dtype == "float64"):
        x, kernels = drawn((24, 3), (4, 3, 5), dtype=jnp.dtype(dtype))
        product = lambda x, y: jax.lax.ragged_dot(x, y, SIZES, preferred_element_type=result)  # noqa: E731
        assert_same(product, platform, (factor * x).astype(dtype), kernels)


@pytest.mark.slow
@pytest.mark.each_value
@each_platform
@pytest.mark.parametrize("axes", [(0, None, 0), (None, 1, None), (None, None, 0)], ids=str)
def test_vmap_of_the_gradient_maps_any_operand(platform, axes):
    def gradients(product):
        return jax.grad(lambda *operands: (product(*operands) ** 2).sum(), (0, 1))

    twice = [*drawn((2, 24, 3), (2, 4, 3, 5)), TWO]
    given = [x[0] if a is None else np.moveaxis(x, 0, a) for x, a in zip(twice, axes, strict=True)]
    grouped = group_ragged_dots(jax.lax.ragged_dot, device=DEVICES[platform])
    found = jax.jit(jax.vmap(gradients(grouped), axes))(*given)
    for i in range(2):
        own = [x[0 if a is None else i] for x, a in zip(twice, axes, strict=True)]
        for x, wanted in zip(found, jax.jit(gradients(jax.lax.ragged_dot))(*own), strict=True):
            np.testing.assert_array_equal(x[i], wanted)


@pytest.mark.slow
def test_inside_calls_loops_branches_and_regions():
    mesh = make_mesh({"data": 2}, devices=jax.devices()[:2])

    @jax.jit
    def layers(x, kernels):
        @jax.checkpoint
        def layer(x, kernels):
            product = functools.partial(jax.lax.ragged_dot, group_sizes=SIZES)
            return jax.lax.cond(x.sum() < 1e9, product, lambda x, _: x, x, kernels), None

        return jax.lax.scan(layer, x, kernels)[0]

    def on_shards(x, kernels):
        def own(x, kernels):
            sizes = jax.lax.pcast(SIZES, "data", to="varying")
            return jax.lax.ragged_dot(x, jax.lax.pcast(kernels[0], "data", to="varying"), sizes)

        return jax.shard_map(own, mesh=mesh, in_specs=(P("data"), P()), out_specs=P("data"))(
            jnp.concatenate([x, layers(x, kernels)]), kernels
        )

    operands = drawn((24, 3), (2, 4, 3, 3))
    assert_same(on_shards, "cpu", *operands)
    # A checkpoint evaluates the replacement again, and JAX then checks its varying axes.
    jax.make_jaxpr(jax.grad(lambda *xs: jax.checkpoint(group_ragged_dots(on_shards))(*xs).sum()))(
        *operands
    )


@pytest.mark.slow
@pytest.mark.each_value
@each_platform
@pytest.mark.parametrize(
    ("precision", "text"), [("highest", "HIGHEST"), ("BF16_BF16_F32", "lhs_precision_type = bf16")]
)
def test_all_matmuls_get_the_precision(platform, precision, text):
    def loss(x, kernels):
        return jax.lax.ragged_dot(x, kernels, SIZES, precision=precision).sum()

    step = jax.value_and_grad(group_ragged_dots(loss, device=DEVICES[platform]), (0, 1))
    lines = jax.jit(step).lower(*drawn((24, 3), (4, 3, 5))).as_text().splitlines()
    matmuls = [x for x in lines if "stablehlo.dot_general" in x]
    assert len(matmuls) >= 3
    assert all(text in x for x in matmuls)


def plain(x, kernels, **options):
    return jax.lax.ragged_dot(x, kernels, SIZES, **options)


own_rule = jax.custom_jvp(lambda x, kernels: plain(x, kernels))
own_rule.defjvp(lambda primals, tangents: jax.jvp(plain, primals, tangents))


@pytest.mark.parametrize(
    ("function", "dtype", "obstacle"),
    [
        (own_rule, np.float32, "it is inside a custom derivative"),
        (plain, np.int8, "it has the dtype int8"),
        (functools.partial(plain, group_offset=1), np.float32, "it has a group_offset"),
    ],
)
def test_what_is_not_proved_stays(function, dtype, obstacle):
    operands = drawn((24, 3), (4, 3, 5), dtype=dtype)
    assert [x.obstacle for x in find_ragged_dots(jax.make_jaxpr(function)(*operands))] == [obstacle]
    assert "ragged_dot_general" in names_in(group_ragged_dots(function), *operands)


def test_tpus_keep_their_instruction():
    grouped = group_ragged_dots(plain, device=DEVICES["tpu"])
    assert names_in(grouped, *drawn((24, 3), (4, 3, 5))) == {"ragged_dot_general"}
