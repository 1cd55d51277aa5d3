"""A user's kernel under ``custom_partitioning`` gives one device's results in micro-batches."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax._src.lib import lapack
from jax.experimental import pallas as pl
from jax.experimental.custom_partitioning import ArrayMapping, SdyShardingRule, custom_partitioning
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

import jdml
from jdml.compiler.analysis.batch_splitting.forms import BatchChunk, PartialReduction, SplitDim
from jdml.compiler.analysis.batch_splitting.partitioned_kernels import find_splits
from jdml.runtime.warning_categories import PerformanceWarning

_random = np.random.default_rng(0)
PARAMS = {"w": np.float32(_random.normal(size=(4, 16, 16)) / 4)}
X = np.float32(_random.normal(size=(32, 16)))
SMALL = X[:8, :8]


def kernel(function, rule, operands=(0,), results=0, on_shard=None, axis=None, **options):
    """``operands`` and ``results`` have each array's batch dim, or -1 if it has none.

    ``on_shard(axes, batch_size, *shards)`` replaces ``function`` on several devices.
    """

    def partition(mesh, types, _):
        axes = axis or (types[0].sharding.spec or [None])[0]

        def shard(dim):
            return NamedSharding(mesh, P() if dim < 0 else P(*[None] * dim, axes))

        local = on_shard and functools.partial(on_shard, axes or (), types[0].shape[0])
        return mesh, local or function, jax.tree.map(shard, results), tuple(map(shard, operands))

    call = custom_partitioning(lambda *arrays: function(*arrays))
    call.def_partition(partition, sharding_rule=rule, **options)
    return call


def pallas_tanh(x):
    def body(x, y):
        y[...] = jnp.tanh(x[...])

    rows = pl.BlockSpec((4, x.shape[1]), lambda i: (i, 0))
    options = {"grid": (len(x) // 4,), "in_specs": [rows], "out_specs": rows, "interpret": True}
    return pl.pallas_call(body, jax.ShapeDtypeStruct(x.shape, x.dtype), **options)(x)


def ffi_pivots(x):
    """An FFI call that every CPU has, whose result shapes contain the batch size."""
    lapack.prepare_lapack_call("getrf_ffi", x.dtype)
    matrices = x.reshape(len(x), 2, 4)
    types = [matrices, np.empty((len(x), 2), "i4"), np.empty(len(x), "i4")]
    types = [jax.ShapeDtypeStruct(x.shape, x.dtype) for x in types]
    layout = (0, 2, 1)
    call = jax.ffi.ffi_call(
        "lapack_sgetrf_ffi", types, input_layouts=[layout], output_layouts=[layout, None, None]
    )
    return call(matrices)[0]


def center(x):
    return x - x.mean(0)


def total(x):
    return x.sum(0)


def reduced(function, collective):
    return lambda axes, _, x: collective(function(x), axes)


def sum_in_float32(axes, _, x):
    return jax.lax.psum(x.sum(0), axes).astype("f2")


ROWS = ArrayMapping("b", "d")
SAME = "b d -> b d"
CENTER = kernel(center, SAME, on_shard=lambda axes, _, x: x - jax.lax.pmean(x.mean(0), axes))
SPLIT = {
    "string": kernel(jnp.tanh, SAME),
    "ellipsis": kernel(jnp.tanh, "... d -> ... d"),
    "object": kernel(jnp.tanh, SdyShardingRule((ROWS,), (ROWS,))),
    "callable": kernel(jnp.tanh, lambda *_: (SAME, {"need_replication_factors": ("d",)})),
    "named axis": kernel(jnp.tanh, SAME, axis="fsdp"),
    "transposed": kernel(jnp.transpose, "b d -> d b", results=1),
    "compound": kernel(jnp.ravel, "b d -> (b d)"),
    "sum": kernel(
        total, "b d -> d", (0,), -1, reduced(total, jax.lax.psum), reduction_factors=("b",)
    ),
    "cast sum": kernel(lambda x: x.sum(0).astype("f2"), "b d -> d", (0,), -1, sum_in_float32),
    "maximum": kernel(jnp.max, "b d ->", (0,), -1, reduced(jnp.max, jax.lax.pmax)),
    "pallas": kernel(pallas_tanh, SAME),
    "ffi": kernel(ffi_pivots, "b d -> b m n"),
}
REFUSED = {
    "no rule": kernel(jnp.tanh, None),
    "faulty rule": kernel(jnp.tanh, "b -> b"),
    "replicated": kernel(center, SAME, need_replication_factors=("b",)),
    "permuted": kernel(jnp.flip, SAME, permutation_factors=("b",)),
    "gathered by partition": kernel(center, SAME, (-1,), -1),
    "minor factor": kernel(lambda x: x.T.ravel(), "b d -> (d b)"),
    "fixed size": kernel(jnp.tanh, "(b t) d -> (b t) d", b=2, t=4),
    "fixed result shape": kernel(lambda x: jnp.resize(x, (8, 8)), SAME),
    "statistic": CENTER,
    "not reduced": kernel(jnp.max, "b d ->", (0,), -1),
    "mean": kernel(jnp.mean, "b d ->", (0,), -1, reduced(jnp.mean, jax.lax.pmean)),
    "batch size": kernel(lambda x: x / len(x), SAME, on_shard=lambda _, size, x: x / size),
    "position": kernel(jnp.tanh, SAME, on_shard=lambda axes, _, x: x + jax.lax.axis_index(axes)),
    "random": kernel(lambda x: x * jax.random.normal(jax.random.key(0), x.shape), SAME),
}


def list_splits(call, count):
    (equation,) = jax.make_jaxpr(call)(SMALL).eqns
    return list(find_splits(equation, 0, SplitDim(0), count))


@pytest.mark.slow
@pytest.mark.parametrize("name", SPLIT)
def test_the_chunks_combine_to_the_whole_result(name):
    (split,) = list_splits(SPLIT[name], 2)
    (form,) = split.results

    def in_chunks(x):
        chunks = jnp.stack([split.run(BatchChunk(i, 2), [x[i::2]])[0] for i in range(2)])
        if isinstance(form, SplitDim):
            return form.join(chunks)
        return chunks.sum(0) if form is PartialReduction.SUM else chunks.max(0)

    got, expected = jax.jit(lambda x: (in_chunks(x), SPLIT[name](x)))(SMALL)
    np.testing.assert_allclose(got, expected, atol=4e-3 if got.dtype == "f2" else 1e-6)


@pytest.mark.parametrize("name", REFUSED)
def test_a_kernel_whose_shards_are_not_independent_is_not_split(name):
    assert not list_splits(REFUSED[name], 2)


def test_a_chunk_needs_whole_pallas_blocks():
    assert not list_splits(SPLIT["pallas"], 4)


def dense(x, w):
    return jnp.tanh(x @ w)


def dense_backward(x, w, dy):
    return jax.vjp(dense, x, w)[1](dy)


def dense_backward_on_shard(axes, _, x, w, dy):
    dx, dw = dense_backward(x, w, dy)
    return dx, jax.lax.psum(dw, axes)


def fuse(forward):
    forward = kernel(forward, "b i, i o -> b o", (0, -1), need_replication_factors=("i", "o"))
    rule = "b i, i o, b o -> b i, i o"
    backward = kernel(dense_backward, rule, (0, -1, 0), (0, -1), dense_backward_on_shard)
    layer = jax.custom_vjp(lambda x, w: forward(x, w))
    layer.defvjp(lambda x, w: (forward(x, w), (x, w)), lambda saved, dy: backward(*saved, dy))
    return layer


FUSED = fuse(lambda x, w: pallas_tanh(x @ w))
centered = jax.custom_vjp(lambda x: CENTER(x))
centered.defvjp(lambda x: (CENTER(x), None), lambda _, dy: (CENTER(dy),))


def loss_fn(layer, params, x):
    y, _ = jax.lax.scan(lambda x, w: (layer(x, w), None), x, params["w"])
    return jnp.sqrt(jnp.mean(y**2))


def step_with_jit(layer, **options):
    @jdml.jit(**options)
    def step(params, x):
        loss, gradients = jdml.value_and_grad(functools.partial(loss_fn, layer))(params, x)
        return jax.tree.map(jnp.subtract, params, gradients), loss

    return step(dict(PARAMS), X)


def step_with_trainer(layer, **options):
    trainer = jdml.Trainer(
        dict(PARAMS), lambda params, x: loss_fn(layer, params, x), optax.sgd(1.0), X, **options
    )
    loss = trainer.step(X)["loss"]
    return trainer.model, loss


def check_step(step, **options):
    params, loss = step(FUSED, **options)
    expected, gradients = jax.value_and_grad(loss_fn, 1)(dense, PARAMS, X)
    np.testing.assert_allclose(loss, expected, rtol=1e-5)
    np.testing.assert_allclose(PARAMS["w"] - params["w"], gradients["w"], atol=1e-6)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*nothing is sharded over mesh axis 'model'")
@pytest.mark.parametrize("step", [step_with_jit, step_with_trainer])
def test_accumulation_equals_one_device(step):
    check_step(step, mesh={"data": 2, "fsdp": 2, "model": 2}, accumulate=2)


@pytest.mark.slow
def test_devices_whose_rows_fill_no_block_compute_the_whole_micro_batch():
    with pytest.warns(PerformanceWarning, match="does not fit one device's part"):
        check_step(step_with_jit, mesh={"data": 4}, accumulate=4)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("step", "mesh"), [(step_with_jit, {"stage": 2}), (step_with_trainer, {"stage": 2, "data": 2})]
)
def test_a_pipeline_equals_one_device(step, mesh):
    check_step(step, mesh=mesh, micro_batches=2)


@pytest.mark.slow
@pytest.mark.parametrize("step", [step_with_jit, step_with_trainer])
@pytest.mark.parametrize(
    "options", [{"mesh": {"data": 2}, "accumulate": 2}, {"mesh": {"stage": 2}, "micro_batches": 2}]
)
def test_a_statistic_of_the_batch_is_refused(step, options):
    with pytest.raises(ValueError, match=r"sharding_rule or partition of .* rules out a split"):
        step(lambda x, w: centered(dense(x, w)), **options)


@pytest.mark.slow
@pytest.mark.parametrize("step", [step_with_jit, step_with_trainer])
def test_a_kernel_without_a_rule_is_refused(step):
    call = kernel(center, None)
    undeclared = jax.custom_vjp(lambda x: call(x))
    undeclared.defvjp(lambda x: (call(x), None), lambda _, dy: (call(dy),))
    with pytest.raises(ValueError, match="has no sharding_rule"):
        step(lambda x, w: undeclared(dense(x, w)), mesh={"data": 1}, accumulate=2)
