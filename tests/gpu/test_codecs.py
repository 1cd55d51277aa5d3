"""Every class of codec and every topology sends the bytes of its formula, and never waits."""

import jax
import jax.numpy as jnp
import pytest
from jax.sharding import PartitionSpec as P

from benchmarks.communication import passes
from benchmarks.communication.exchange_jdml import exchange, workers_mesh
from benchmarks.communication.wire_audit import formula
from benchmarks.harness.methods import NUM_MATRICES, PATTERNS, method, sending_codecs
from jdml.communicate import codecs
from jdml.communicate.codecs.base import Reducer
from jdml.sharding import bytes_per_axis, collectives, gpu_devices, make_mesh
from tests.gpu.programs import compile_quickly, placed, repeated_waits

SIDE = 256


def check_exchange(name, chip, num_gpus):
    this = method(name)
    mesh = workers_mesh(this.pattern, gpu_devices(chip, num_gpus))
    init, one_round = exchange(this, mesh, SIDE)
    workers = P(mesh.axis_names)
    x = placed(jax.ShapeDtypeStruct((num_gpus, NUM_MATRICES * SIDE**2), jnp.float32), mesh, workers)
    state = jax.eval_shape(init, x)
    state = placed(state, mesh, jax.tree.map(lambda _: workers, state))
    compiled = compile_quickly(jax.jit(one_round).lower(x, state, placed(jnp.int32(0), mesh)))
    sent = sum(bytes_per_axis(collectives(compiled, mesh)).values())
    assert sent == formula(name, SIDE, num_gpus).formula
    assert not repeated_waits(compiled)


def test_every_class_of_codec_has_a_case():
    classes = [x for x in vars(codecs).values() if isinstance(x, type)]
    wanted = {x for x in classes if issubclass(x, codecs.Codec | Reducer)} - {codecs.Codec, Reducer}
    assert wanted <= {type(codec) for codec in sending_codecs().values()}


# One of each base class; top-k is also part of dgc in test_aggregators.py.
@pytest.mark.quick("bf16", "int8", "fp8", "e3m0", "threshold*", "power_sgd*")
@pytest.mark.parametrize("name", sending_codecs())
def test_a_codec_sends_the_bytes_of_its_formula(name):
    check_exchange(name, "h100", 8)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["int8", "fp8", "one_bit"])
def test_a100_sends_the_same(name):
    check_exchange(name, "a100", 8)


@pytest.mark.quick("hierarchical")
@pytest.mark.parametrize("pattern", PATTERNS)
def test_a_pattern_on_two_nodes_sends_the_bytes_of_its_formula(pattern):
    check_exchange(f"int8 {pattern}", "h100", 16)


def test_an_update_with_int8_moves_few_bytes_more_than_it_must():
    update = passes.UPDATES["int8"]
    assert passes.count_bytes(update, gpu_devices("h100", 2)) < 1.2 * update.minimum


def test_the_kernels_keep_subnormal_numbers(tmp_path):
    """The codecs rely on this, because they emulate such numbers only on CPUs and TPUs."""
    mesh, codec = make_mesh({"data": 1}, devices=gpu_devices("h100", 1)), codecs.int8()
    x = placed(jax.ShapeDtypeStruct((1024,), jnp.float32), mesh)
    with jax.set_mesh(mesh):
        lowered = jax.jit(lambda x: codec.decode(codec.encode(x))).lower(x)
    lowered.compile({"xla_dump_to": str(tmp_path), "xla_dump_emitter_re": ".*"})
    ptx = "".join(file.read_text() for file in tmp_path.rglob("*.ptx"))
    assert "mul.rn.f32" in ptx
    assert ".ftz" not in ptx
