"""The rewrites of loops without gradients change no value."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from jdml.compiler.loss_passes.in_place_scans import update_stacks_in_place
from jdml.compiler.loss_passes.narrow_caches import narrow_caches
from jdml.compiler.loss_passes.weight_work import WeightWork
from jdml.tracing.forwarding import forward_unchanged
from jdml.tracing.walk import get_scan_counts, walk_bodies, walk_equations

LAYERS, BATCH, LENGTH, WIDTH = 3, 2, 5, 4
GENERATOR = np.random.default_rng(0)
KERNELS = GENERATOR.normal(size=(LAYERS, WIDTH, WIDTH)).astype("f4")
CACHE = GENERATOR.normal(size=(LAYERS, BATCH, LENGTH, WIDTH)).astype("f4")
X = GENERATOR.normal(size=(BATCH, WIDTH)).astype("f4")


def update_slice(row, x, position):
    return jax.lax.dynamic_update_slice_in_dim(row, x[:, None], position, 1)


WRITES = {
    "slice": update_slice,
    "narrow index": lambda row, x, position: update_slice(row, x, position.astype("uint8")),
    "index": lambda row, x, position: row.at[:, position].set(x),
    "by example": lambda row, x, at: row.at[jnp.arange(BATCH), at + jnp.arange(BATCH)].add(x),
    "mapped": jax.vmap(lambda row, x, position: row.at[position].set(x), (0, 0, None)),
    "mapped index": lambda row, x, position: jax.vmap(lambda row, x, at: row.at[at].set(x))(
        row, x, position + jnp.arange(BATCH)
    ),
    "where": lambda row, x, at: jnp.where((jnp.arange(LENGTH) == at)[:, None], x[:, None], row),
    "twice": lambda row, x, position: update_slice(update_slice(row, x, position), -x, 0),
    "checkpoint": jax.checkpoint(update_slice),
}


def run(jaxpr, *arguments):
    options = {"xla_allow_excess_precision": False}
    return jax.jit(jax.extend.core.jaxpr_as_fun(jaxpr), compiler_options=options)(*arguments)


def assert_equal(actual, expected):
    for result, reference in zip(actual, expected, strict=True):
        np.testing.assert_array_equal(result, reference, strict=True)


def list_loops(jaxpr):
    return [x for x in walk_equations(jaxpr) if x.primitive.name in ("scan", "while")]


def run_layers(write, kernels, x, cache, position, read=lambda row: row, **options):
    def layer(x, stacked):
        kernel, row = stacked
        row = write(row, x @ kernel, position)
        return jnp.tanh(read(row).astype("f4").sum(1)), row

    return jax.lax.scan(layer, x, (kernels, cache), **options)


@pytest.mark.parametrize("name", WRITES)
def test_a_scan_carries_the_stack_that_it_updates(name):
    def step(cache, position):
        return run_layers(WRITES[name], KERNELS, X, cache, position, reverse=name == "index")

    jaxpr = jax.make_jaxpr(step)(CACHE, 0)
    rewritten = update_stacks_in_place(jaxpr)
    (scan,) = list_loops(rewritten)
    assert get_scan_counts(scan)[1] == len(scan.outvars) == 2
    for position in (2, LENGTH + 3):  # An index out of bounds is clamped or dropped.
        assert_equal(run(rewritten, CACHE, position), run(jaxpr, CACHE, position))


def test_a_stack_whose_old_row_is_read_again_stays():
    def layer(x, row):
        return x + row.sum(1), update_slice(row, x, 1)

    jaxpr = jax.make_jaxpr(lambda cache: jax.lax.scan(layer, X, cache))(CACHE)
    assert update_stacks_in_place(jaxpr) is jaxpr


def generate(read, loop, returns_cache=False):
    def step(x):
        def extend(position, carry):
            def write(carry):
                return run_layers(update_slice, KERNELS, *carry, position, read)

            return jax.lax.cond(position != 1, write, lambda carry: carry, carry)

        length = LENGTH if loop == "scan" else jnp.int32(LENGTH) + (x[0, 0] > 99)
        x, cache = jax.lax.fori_loop(0, length, extend, (x, jnp.asarray(CACHE)))
        return (x, cache) if returns_cache else x

    return update_stacks_in_place(jax.make_jaxpr(step)(X))


def read_narrow(row):
    return jnp.repeat(row, 2, axis=1).astype("bfloat16")


@pytest.mark.parametrize("loop", ["scan", "while"])
@pytest.mark.parametrize(
    ("read", "returns_cache", "dtype"),
    [
        (read_narrow, False, "bfloat16"),
        (read_narrow, True, "float32"),
        (lambda row: read_narrow(row) + row.max(), False, "float32"),
        (lambda row: row.astype("float16"), False, "float32"),
    ],
)
def test_a_cache_is_narrow_only_if_no_reader_notices(read, returns_cache, dtype, loop):
    jaxpr = generate(read, loop, returns_cache)
    rewritten = narrow_caches(jaxpr, "bfloat16")
    carried = (x.aval for loop in list_loops(rewritten) for x in loop.outvars)
    assert {aval.dtype.name for aval in carried if aval.shape == CACHE.shape} == {dtype}
    assert_equal(run(rewritten, X), run(jaxpr, X))


def split(layer, *weights):
    """Returns the work on weights in a loop over scanned layers, after checking its result."""

    def step(weights, x):
        def layers(x, _):
            return jax.lax.scan(lambda x, own: (jnp.tanh(layer(x, *own)), None), x, weights)

        return jax.lax.scan(layers, layers(x, None)[0], length=2)[0]

    jaxpr = jax.make_jaxpr(step)(weights, X)
    work = WeightWork(jaxpr, dict.fromkeys(range(len(weights)), 1))
    finish = jax.make_jaxpr(work.finish)(work.prepare(dict(enumerate(weights))), {len(weights): X})
    results = run(finish, *work.prepare(dict(enumerate(weights))), X)
    np.testing.assert_allclose(results, run(jaxpr, *weights, X), atol=1e-5)
    return work, finish


def test_a_merged_and_cast_kernel_is_prepared_once():
    def layer(x, kernel, down, up):
        return (x.astype("bfloat16") @ (kernel + 2 * down @ up).astype("bfloat16").T).astype("f4")

    work, finish = split(layer, KERNELS, KERNELS[..., :1], KERNELS[:, :1])
    assert [(x.aval.shape, x.aval.dtype) for x in work.prepared] == [(KERNELS.shape, "bfloat16")]
    inner = list(walk_bodies(list_loops(finish)[0]))
    assert sum(x.primitive.name == "dot_general" for x in inner) == 1


def test_views_and_dequantized_kernels_are_not_prepared():
    def layer(x, integers, scale, kernel):
        return x @ (integers * scale) @ kernel.T

    work, _ = split(layer, (9 * KERNELS).astype("int8"), KERNELS[:, 0] / 9, KERNELS)
    assert sorted(work.unchanged.values()) == [0, 1, 2]
    assert len(work.prepared) == 3


def test_the_signature_tells_literals_apart():
    def describe(factor):
        return split(lambda x, kernel: x @ (factor * kernel), KERNELS)[0].signature

    assert describe(2) == describe(2) != describe(3)


def test_weights_that_pass_through_a_checkpoint_are_unchanged():
    def step(kernels, x):
        def layers(carry):
            x, kernels = carry
            layer = jax.checkpoint(lambda x, kernel: (x @ kernel, kernel))
            return jax.lax.scan(layer, x, kernels)

        return jax.lax.while_loop(lambda carry: abs(carry[0]).max() < 99, layers, (x, kernels))

    jaxpr = jax.make_jaxpr(step)(KERNELS, X)
    forwarded = forward_unchanged(jaxpr)
    assert forwarded.outvars[1] is forwarded.invars[0]
    assert_equal(run(forwarded, KERNELS, X), run(jaxpr, KERNELS, X))
