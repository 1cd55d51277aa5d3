"""Arrays that the partitioner gathers completely are reported with the line of the model."""

import jax
import jax.numpy as jnp
import pytest
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

from jdml.sharding import full_gathers, make_mesh


@pytest.fixture(autouse=True)
def lines_of_this_source():
    """By default the cache may return an equal program that was compiled from other lines."""
    before = jax.config.jax_compilation_cache_include_metadata_in_key
    jax.config.update("jax_compilation_cache_include_metadata_in_key", True)
    yield
    jax.config.update("jax_compilation_cache_include_metadata_in_key", before)


@pytest.fixture
def mesh():
    return make_mesh({"data": 4, "model": 2})


def test_the_line_that_makes_an_array_whole(mesh):
    def model(x):
        hidden = jnp.sin(x) + x  # the line that must be reported
        return jax.lax.with_sharding_constraint(hidden, there)

    here = NamedSharding(mesh, P("model", None, "data"))
    there = NamedSharding(mesh, P(None, ("data", "model"), None))
    x = jax.ShapeDtypeStruct((16, 16, 16), jnp.float32, sharding=here)
    compiled = jax.jit(model).lower(x).compile()
    (move,) = full_gathers(compiled, min_bytes=1024)
    assert full_gathers(compiled) == []
    assert move.where == f"{__file__}:{model.__code__.co_firstlineno + 1}"
    assert (move.array, move.num_bytes) == ("f32[16,16,16]", 4 * 16**3)
    assert "gathered completely on every device" in str(move)


def test_what_a_program_gathers_or_divides_itself_is_none(mesh):
    def own(x):
        whole = jax.lax.all_gather(x, "data", tiled=True)
        return jax.lax.dynamic_slice_in_dim(whole, 4 * jax.lax.axis_index("data"), 4)

    mapped = jax.shard_map(own, mesh=mesh, in_specs=P("data"), out_specs=P("data"))
    weights = jax.ShapeDtypeStruct((16, 16), jnp.float32, sharding=NamedSharding(mesh, P("data")))
    assert full_gathers(jax.jit(mapped).lower(weights).compile(), 0) == []
    x = jax.ShapeDtypeStruct((16, 16), jnp.float32, sharding=NamedSharding(mesh, P("data")))
    assert full_gathers(jax.jit(lambda x, w: x @ w).lower(x, weights).compile(), 0) == []


def test_an_argument_that_is_moved_has_the_line_that_moves_it(mesh):
    def model(x, w):
        y = jax.lax.with_sharding_constraint(x, there)  # the line that must be reported
        return jnp.sin(y) + w

    here = NamedSharding(mesh, P("model", None, "data"))
    there = NamedSharding(mesh, P(None, ("data", "model"), None))
    x = jax.ShapeDtypeStruct((16, 16, 16), jnp.float32, sharding=here)
    w = jax.ShapeDtypeStruct((16, 16, 16), jnp.float32, sharding=there)
    (move,) = full_gathers(jax.jit(model).lower(x, w).compile(), 0)
    assert move.where == f"{__file__}:{model.__code__.co_firstlineno + 1}"


def test_an_array_of_a_layout_that_xla_tried_and_rejected_is_none():
    def pick(table, rows):  # as in Flax's RNN, which selects the last state of each sequence
        return jax.vmap(lambda table, row: table[row, jnp.arange(8)])(table, rows)

    mesh = make_mesh({"data": 2, "fsdp": 2, "model": 2})
    divided = [
        NamedSharding(mesh, spec) for spec in (P("data", None, None, "fsdp"), P("data", "fsdp"))
    ]
    table = jax.ShapeDtypeStruct((2, 8, 8, 64), jnp.float32, sharding=divided[0])
    rows = jax.ShapeDtypeStruct((2, 8), jnp.int32, sharding=divided[1])
    text = jax.jit(pick).lower(table, rows).compile().as_text()
    assert "f32[2,4,64]" not in text  # though XLA's log says that it is gathered
    assert full_gathers(text, 0) == []


def test_a_table_that_is_gathered_for_a_look_up_is_none():
    def look_up(table, rows):  # the embedding of a model with FSDP and a sharded vocabulary
        return jax.lax.with_sharding_constraint(table, divided["model"])[rows]

    mesh = make_mesh({"data": 2, "fsdp": 2, "model": 2})
    divided = {axes: NamedSharding(mesh, P(*axes.split())) for axes in ("model", "model fsdp")}
    table = jax.ShapeDtypeStruct((256, 128), jnp.float32, sharding=divided["model fsdp"])
    rows = jax.ShapeDtypeStruct((8, 64), jnp.int32, sharding=NamedSharding(mesh, P("data")))
    assert full_gathers(jax.jit(look_up).lower(table, rows).compile(), 0) == []
