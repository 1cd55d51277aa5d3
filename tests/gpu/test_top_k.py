"""Sparse codecs select their elements on GPUs without making the host wait."""

import jax
import pytest
from jax.sharding import PartitionSpec as P

from jdml.communicate import all_reduce_mean
from jdml.communicate.codecs import threshold, top_k
from jdml.sharding import launches
from jdml.sharding.programs.launches import iter_executed_instructions
from tests.communicate.codecs.registry import CODECS
from tests.gpu.programs import compile_quickly, gpu_mesh, placed

LENGTH = 1 << 22


@pytest.mark.quick("top_k-h100")
@pytest.mark.parametrize("chip", ["h100", "a100"])
@pytest.mark.parametrize(
    "codec",
    [top_k(0.01), top_k(4, block=256), threshold(1.0, 0.01)],
    ids=["top_k", "blocks", "threshold"],
)
def test_an_all_reduce_has_no_wait(codec, chip):
    mesh = gpu_mesh({"data": 8}, chip)
    mean = jax.shard_map(
        lambda x: all_reduce_mean(x, "data", codec), mesh=mesh, in_specs=P("data"), out_specs=P()
    )
    x = placed(jax.ShapeDtypeStruct((8 * LENGTH,), "float32"), mesh, P("data"))
    assert not launches(compile_quickly(jax.jit(mean).lower(x))).waits


def test_a_turn_of_the_search_reads_the_rows_once_and_stores_no_copy():
    rows = placed(jax.ShapeDtypeStruct((8, LENGTH), "float32"), gpu_mesh({"data": 1}))
    compiled = compile_quickly(jax.jit(lambda x: top_k(0.01).choose(x, None)).lower(rows))
    in_search = [
        one.instruction for one in iter_executed_instructions(compiled) if one.loops == (11,)
    ]
    long = {this.name for this in in_search if this.type.startswith(f"f32[8,{LENGTH}]")}
    long |= {t.name for t in in_search if t.opcode == "bitcast" and long & set(t.operands)}
    readers = [t for t in in_search if t.opcode in ("fusion", "copy") and long & set(t.operands)]
    assert len(readers) == 1
    assert compiled.memory_analysis().temp_size_in_bytes < 8 * LENGTH * 4 / 2


@pytest.mark.slow
def test_no_other_codec_has_a_wait():
    def round_trips(x, key):
        codecs = (case.codec for case in CODECS.values())
        return [c.decode(c.encode(x, key if c.needs_key else None)) for c in codecs]

    given = jax.ShapeDtypeStruct((1 << 14,), "float32"), jax.random.key(0)
    lowered = jax.jit(round_trips).lower(*placed(given, gpu_mesh({"data": 1})))
    assert not launches(compile_quickly(lowered)).waits
