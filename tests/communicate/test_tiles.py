"""A vector as a matrix of blocks: the layout for TPU does not change the values that are sent."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.sharding import PartitionSpec as P

from jdml.communicate import buckets, error_feedback, tiles
from jdml.communicate.buckets import map_in_buckets
from jdml.communicate.codecs import bf16, e3m0, int4, int8, top_k
from jdml.communicate.collectives.all_reduce import TOPOLOGIES
from jdml.communicate.collectives.payloads import in_chunks
from jdml.communicate.tiles import in_tiles, tile_width
from jdml.sharding import make_mesh


def test_a_matrix_has_the_codecs_blocks_for_rows_if_tpu_tiles_hold_them():
    assert tile_width(int8()) == 256
    assert tile_width(int4()) == 128
    assert tile_width(bf16()) == 128
    assert tile_width(e3m0()) == 512
    assert tile_width(int8(100)) is None
    assert tile_width(top_k(0.01)) is None


@pytest.mark.each_value
@pytest.mark.quick("two_phase-codec2", "hierarchical-codec0")
@pytest.mark.parametrize("codec", [int8(128), int4(128), bf16()])
@pytest.mark.parametrize("topology", TOPOLOGIES)
def test_says_the_same_in_tiles(topology, codec):
    shape = {"slow": 2, "fast": 2} if topology == "hierarchical" else {"data": 4}
    mesh = make_mesh(shape, devices=jax.devices()[:4])
    axis = tuple(shape) if len(shape) > 1 else "data"
    feedback = error_feedback(codec)
    x = np.random.default_rng(0).standard_normal((4, 6 * 256)).astype(np.float32)

    def both(x):
        args = (x[0], axis, codec, None, feedback)
        plain, tiled = TOPOLOGIES[topology](*args), in_tiles(TOPOLOGIES[topology])(*args)
        return jax.tree.map(lambda a: a[None], (plain, tiled))

    specs = P(axis)
    mapped = jax.shard_map(both, mesh=mesh, in_specs=specs, out_specs=specs)
    (mean, error), (mean_in_tiles, error_in_tiles) = jax.jit(mapped)(x)
    np.testing.assert_array_equal(mean_in_tiles, mean)
    np.testing.assert_array_equal(error_in_tiles, error)


def test_a_vector_whose_rows_end_in_short_blocks_is_no_matrix():
    mesh = make_mesh({"data": 4}, devices=jax.devices()[:4])
    shapes = []

    def exchange(x, axis, codec, key, feedback):
        shapes.append((*x.shape, in_chunks(x, 4, codec).shape[1]))
        return x, None

    def both(x):
        for codec, size in ((e3m0(128), 3072), (e3m0(128), 3200), (int4(128), 3200)):
            in_tiles(exchange)(x[:size], "data", codec, None, None)

    mapped = jax.shard_map(both, mesh=mesh, in_specs=P(), out_specs=P())
    jax.eval_shape(mapped, jax.ShapeDtypeStruct((3200,), jnp.float32))
    assert shapes == [(24, 128, 6), (3200, 800), (25, 128, 8)]


@pytest.mark.quick(
    "shape1-16",
    "shape3-None",
    "shape4-None",
    "shape5-None",
    "shape6-None",
    "shape7-None",
    "shape2-112",
)
@pytest.mark.parametrize(
    ("shape", "rows"),
    [
        ((16, 512), 16),
        ((2, 8, 256), 16),
        ((111, 512), 112),  # padded
        ((12, 256), None),  # the padding would be too large
        ((2, 4, 256), None),
        ((8, 128), None),
        ((2048,), None),
        ((3, 5), None),
    ],
)
def test_on_tpu_blocks_are_taken_in_the_order_in_which_tiles_hold_them(shape, rows, monkeypatch):
    monkeypatch.setattr(buckets, "platform", lambda: "tpu")
    leaf = 1 + np.arange(np.prod(shape), dtype=np.float32).reshape(shape)
    seen = []

    def exchange(_, vector):
        seen.append(vector)
        return (vector,)

    # The padding of the first leaf must not be confused with the start of the next one.
    behind = -np.ones(256, np.float32)
    run = jax.jit(lambda *leaves: (map_in_buckets(exchange, leaves, int8()), seen[0]))
    ((back, back_behind),), sent = jax.device_get(run(leaf, behind))
    np.testing.assert_array_equal(back, leaf)
    np.testing.assert_array_equal(back_behind, behind)
    expected = np.asarray(leaf).reshape(-1)
    if rows is not None:
        # The first blocks of eight rows, then their second blocks.
        matrix = np.zeros((rows, shape[-1]), np.float32)
        matrix[: expected.size // shape[-1]] = expected.reshape(-1, shape[-1])
        expected = matrix.reshape(rows // 8, 8, -1, 256).swapaxes(1, 2).reshape(-1)
    np.testing.assert_array_equal(sent[: expected.size], expected)
    np.testing.assert_array_equal(sent[-256:], behind)


def test_on_tpu_chunks_of_long_vectors_are_whole_tiles(monkeypatch):
    monkeypatch.setattr(tiles, "platform", lambda: "tpu")
    mesh = make_mesh({"data": 4}, devices=jax.devices()[:4])
    lengths = []

    def exchange(matrix, axis, codec, key, feedback):
        lengths.append(in_chunks(matrix, 4, codec).shape[1])
        return matrix, None

    def both(x):
        for num_blocks in (3201, 1025):
            in_tiles(exchange)(x[: 128 * num_blocks], "data", int8(128), None, None)

    mapped = jax.shard_map(both, mesh=mesh, in_specs=P(), out_specs=P())
    jax.eval_shape(mapped, jax.ShapeDtypeStruct((128 * 3201,), jnp.float32))
    assert lengths == [808, 257]  # 3201 blocks are padded by 31, and 1025 blocks are not padded
