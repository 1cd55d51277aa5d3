"""Attention over a mesh axis: the results of one device, the formulas' bytes, and less memory."""

import functools
import itertools
import math

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

from jdml.models.attention import attention_on_shards, divided_attention, unzigzag, zigzag
from jdml.sharding import Rules, bytes_per_axis, collectives, make_mesh, no_mesh, use_rules
from jdml.sharding.programs.flops import program_flops
from tests.kernels.attention.passes import with_gradients
from tests.support.marks import slow
from tests.support.sharded import assert_split

SIZES = (2, 8, 2, 32, 4)  # batch, heads, kv_heads, seq, head_dim
RULES = Rules(batch="data", heads="model", kv_heads="model", seq="seq")
BLOCK = 2
FORMS = ("ring", "gather", "ulysses")


def mesh_of(**shape):
    shape = {"data": 1, "seq": 1, "model": 1} | shape
    return make_mesh(shape, devices=jax.devices()[: math.prod(shape.values())])


def compile_attention(mesh, rules, args, **options):
    def run(*args):
        with use_rules(mesh, rules):
            return with_gradients(functools.partial(divided_attention, **options))(*args)

    placed = [NamedSharding(mesh, P("data", None, "seq"))] * len(args)
    return jax.jit(run, in_shardings=placed).lower(*args).compile(), placed


def run_and_compare(mesh, rules, args, wanted, **options):
    """Runs on the mesh, compares values and gradients within 1e-5, and returns the program."""
    size = mesh.shape["seq"]
    compiled, placed = compile_attention(mesh, rules, args, block=BLOCK, **options)
    moved = options.get("order") == "zigzag"
    got = compiled(*jax.device_put([zigzag(x, size, 2) if moved else x for x in args], placed))
    assert_split(got[0], *(axis for axis in mesh.shape if mesh.shape[axis] > 1))
    for a, b in zip(got, wanted, strict=True):
        np.testing.assert_allclose(unzigzag(a, size, 2) if moved else a, b, atol=1e-5)
    return compiled


def sent(compiled, mesh):
    return bytes_per_axis(collectives(compiled, mesh))


# Each algorithm with all axis sizes, both orders and both masks, alone and between other axes.
@pytest.mark.quick(
    "ring-contiguous-True-shape2",
    "gather-zigzag-True-shape5",
    "ulysses-zigzag-True-shape8",
    "ulysses-contiguous-False-shape10",
)
@pytest.mark.parametrize(
    ("form", "order", "causal", "shape"),
    [
        ("ring", "zigzag", True, {"seq": 8}),
        ("ring", "zigzag", True, {"data": 2, "seq": 2, "model": 2}),
        ("ring", "contiguous", True, {"seq": 4, "model": 2}),
        slow("ring", "contiguous", False, {"data": 2, "seq": 4}),
        ("ring", "zigzag", False, {"seq": 2}),
        ("gather", "zigzag", True, {"data": 2, "seq": 4}),
        slow("gather", "contiguous", True, {"seq": 8}),
        slow("gather", "zigzag", False, {"data": 2, "seq": 2, "model": 2}),
        ("ulysses", "zigzag", True, {"seq": 4, "model": 2}),
        ("ulysses", "contiguous", True, {"data": 2, "seq": 1, "model": 2}),
        ("ulysses", "contiguous", False, {"seq": 8}),
    ],
)
def test_equals_one_device_and_sends_what_it_states(arrays, expected, form, order, causal, shape):
    mesh = mesh_of(**shape)
    wanted = expected(causal, *SIZES)
    compiled = run_and_compare(
        mesh, RULES, arrays(*SIZES), wanted, form=form, order=order, causal=causal
    )
    batch, heads, kv_heads, seq, head_dim = SIZES
    size = mesh.shape["seq"]
    batch, heads = batch // mesh.shape["data"], heads // mesh.shape["model"]
    kv_heads //= mesh.shape["model"]
    positions = batch * seq // size * head_dim * 4  # bytes of the positions of one head on a device
    pair, queries = 2 * kv_heads * positions, heads * positions
    # At most 2K pieces, each with at least one early and one late block.
    pieces = min(2 * size, seq // size // (2 * BLOCK)) if size > 1 else 1
    if form == "ulysses":
        pair = 2 * math.lcm(kv_heads, size) * positions
        slopes = heads * positions / head_dim
        stated = (size - 1) / size * (4 * queries + slopes + 3 * pair)
    else:
        stated = 3 * (size - 1) * pair
    found = collectives(compiled, mesh)
    kinds = {"ring": {"collective-permute"}, "ulysses": {"all-to-all"}}
    assert {c.kind for c in found} <= kinds.get(form, {"all-gather", "reduce-scatter"})
    # Each pass sends keys and values, and the backward pass also their gradients, except for a ring
    # in pieces. ``ulysses`` also exchanges queries, outputs, their gradients and one number per
    # position.
    runs = {"ring": 3 * (size - 1), "gather": 3 * pieces, "ulysses": 5 + 3 * pieces}[form]
    runs = runs if size > 1 else 0
    assert sum(c.count for c in found) == runs
    assert bytes_per_axis(found) == ({("seq",): stated} if size > 1 else {})


@pytest.mark.slow
@pytest.mark.parametrize(
    ("form", "sizes"),
    [("ring", SIZES), slow("gather", SIZES), slow("ulysses", (2, 24, 3, 16, 4))],
)
def test_fewer_key_heads_than_devices(arrays, expected, form, sizes):
    """Key heads are replicated, query heads are divided by four; each device selects key heads."""
    mesh, rules = mesh_of(seq=2, model=4), RULES.replace(kv_heads=None)
    compiled = run_and_compare(
        mesh, rules, arrays(*sizes), expected(True, *sizes), form=form, order="zigzag"
    )
    batch, _, kv_heads, seq, head_dim = sizes
    share = math.lcm(kv_heads, 4) // 4
    positions = batch * seq // 2 * head_dim * 4
    found = sent(compiled, mesh)
    if form != "ulysses":
        # only the key heads that the device uses
        pair = 2 * share * positions
        assert found[("seq",)] == 3 * pair
    assert found[("model",)] == 2 * 3 / 4 * 2 * kv_heads * positions  # the sum of the gradients
    assert set(found) == {("seq",), ("model",)}


@pytest.mark.slow
def test_inside_a_shard_map_of_ones_own(arrays, expected):
    """With JAX's type checks, and with its automatic gradient through the region."""
    mesh, spec = mesh_of(seq=4, data=2), P("data", None, "seq")

    def run(form, *args):
        attend = functools.partial(
            attention_on_shards, axis="seq", form=form, order="zigzag", block=4
        )
        attend = jax.shard_map(attend, mesh=mesh, in_specs=(spec,) * 3, out_specs=spec)
        return with_gradients(attend)(*args)

    args = [zigzag(x, 4, 2) for x in arrays(*SIZES)]
    for got in jax.jit(lambda *args: [run(form, *args) for form in FORMS])(*args):
        for a, b in zip(got, expected(True, *SIZES), strict=True):
            np.testing.assert_allclose(unzigzag(a, 4, 2), b, atol=1e-5)


@pytest.mark.slow
def test_zigzag_does_equal_work_on_all_devices():
    """One program without branches and half of the products; contiguous order needs branches."""
    seq, size, head_dim, block = 512, 4, 8, 16
    mesh, x = mesh_of(seq=size), jax.ShapeDtypeStruct((1, 1, seq, head_dim), jnp.float32)
    text = {}
    for order in ("zigzag", "contiguous"):
        compiled, _ = compile_attention(mesh, RULES, [x] * 4, form="ring", order=order, block=block)
        text[order] = compiled.as_text()
        found = collectives(compiled, mesh)
        assert not any(c.conditional or c.count is None for c in found)
        if order == "zigzag":
            flops = program_flops(compiled)
    # Two products in the forward and five in the backward pass for each visible pair of positions.
    # Blocks on the diagonal are computed completely.
    seen = (seq / size) ** 2 * ((size - 1) / 2 + (1 + block * size / seq) / 2)
    assert flops == 7 * 2 * head_dim * seen
    everything = seq * seq / size
    assert seen < 0.57 * everything
    # All loops have a fixed number of iterations, so all devices do the same work.
    assert text["zigzag"].count(" while(") == text["zigzag"].count("known_trip_count")
    assert text["contiguous"].count(" while(") > text["contiguous"].count("known_trip_count")


@pytest.mark.slow
@pytest.mark.parametrize("form", FORMS)
def test_memory_falls_with_the_axis(form):
    """The memory of both passes on a device: arguments, results and temporaries."""
    shapes = [jax.ShapeDtypeStruct((1, n, 8192, 16), jnp.float32) for n in (8, 2, 2, 8)]
    whole, between = [], []
    for size in (1, 2, 4, 8):
        compiled, _ = compile_attention(
            mesh_of(seq=size), RULES, shapes, form=form, order="zigzag", block=32
        )
        memory = compiled.memory_analysis()
        between.append(memory.temp_size_in_bytes)
        arguments = memory.argument_size_in_bytes + memory.output_size_in_bytes
        whole.append(between[-1] + arguments)
    # A single device reads its arguments in place. ``ulysses`` stores two copies of the exchanged
    # heads.
    falls = [b / a for a, b in itertools.pairwise(whole)]
    assert max(falls) < 0.8, whole
    assert whole[-1] < whole[0] / 5, whole
    assert between[-1] < 0.55 * between[1], between


def test_refuses_what_an_axis_does_not_divide(arrays):
    def attend(mesh, seq=32, heads=8, kv_heads=2, rules=RULES, **options):
        q = jnp.zeros((2, heads, seq, 4))
        k = jnp.zeros((2, kv_heads, seq, 4))
        with use_rules(mesh, rules):
            return divided_attention(q, k, k, **options)

    with pytest.raises(ValueError, match=r"'seq'.*28 positions.*2 × 4 chunks.*24 or 32"):
        attend(mesh_of(seq=4), seq=28, order="zigzag")
    with pytest.raises(ValueError, match=r"'seq'.*30 positions.*4 parts.*28 or 32"):
        attend(mesh_of(seq=4), seq=30)
    with pytest.raises(ValueError, match=r"'seq' of size 4.*divide 6; .* 4 and 8"):
        attend(mesh_of(seq=4), heads=6, form="ulysses")
    with pytest.raises(ValueError, match=r"'seq' of size 8.*divide 4; .* are 8, or use"):
        attend(mesh_of(seq=8), heads=4, form="ulysses")
    with pytest.raises(ValueError, match=r"query: dim 1.*'model' \(size 4\)"):
        attend(mesh_of(model=4), heads=6)
    with pytest.raises(ValueError, match="map kv_heads to the same axes"):
        attend(mesh_of(model=2), rules=RULES.replace(batch=None, kv_heads="data"))
    with pytest.raises(ValueError, match="no rules are active"):
        divided_attention(*(jnp.zeros((1, 1, 4, 2)),) * 3)


def test_refuses_an_axis_that_is_manual_already():
    mesh, spec = mesh_of(seq=2, data=2), P("data", None, "seq")
    x = jax.ShapeDtypeStruct((2, 4, 8, 4), jnp.float32)
    run = jax.shard_map(divided_attention, mesh=mesh, in_specs=(spec,) * 3, out_specs=spec)
    with use_rules(mesh, RULES), pytest.raises(ValueError, match="call attention_on_shards"):
        jax.eval_shape(run, x, x, x)


@pytest.mark.slow
def test_the_heads_axis_may_divide_positions_between_layers(arrays, expected):
    """With ``presets.sequence_parallel``, such an axis must not exchange keys."""
    mesh = mesh_of(seq=2, model=2)
    rules = RULES.for_activations(seq=("seq", "model"))
    compiled = run_and_compare(mesh, rules, arrays(*SIZES), expected(True, *SIZES))
    assert set(sent(compiled, mesh)) == {("seq",)}


def test_without_a_mesh_it_is_attention_of_one_device(arrays, expected):
    with no_mesh():
        got = jax.jit(functools.partial(divided_attention, order="zigzag"))(*arrays(*SIZES)[:3])
    np.testing.assert_allclose(got, expected(True, *SIZES)[0], atol=1e-5)
