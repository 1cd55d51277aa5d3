"""A custom training step compiles for GPUs from shapes, with what the Trainer's step has."""

import functools
import math
import re
from unittest import mock

import jax
import jax.numpy as jnp
import optax
import pytest
from flax import nnx
from rich.console import Console

import jdml
from benchmarks.memory.models import Llama, LlamaShape, cross_entropy
from jdml.aggregate import consensus_admm
from jdml.communicate.codecs import int8
from jdml.compiler.gradient_passes.auto_sharding.traffic import total_bytes
from jdml.sharding import ASYNCHRONOUS_ON_GPU, collectives, jit_step
from jdml.sharding.programs.gpus import FAST_COMPILE_OPTIONS
from jdml.sharding.programs.memory import peak_bytes
from tests.gpu.programs import calls_of, compile_quickly, gpu_mesh, not_donated, repeated_waits

pytestmark = pytest.mark.slow

LAYERS = 3
SHAPE = LlamaShape(512, 1024, num_heads=4, num_kv_heads=2, vocabulary=2048)
BATCH = dict.fromkeys(("inputs", "targets"), jax.ShapeDtypeStruct((16, 1024), "int32"))
SGD = optax.sgd(0.1)
OPTIONS = {
    "compiler_options": FAST_COMPILE_OPTIONS,
    "console": Console(quiet=True),
}
TWO_NODES = {"data": 2, "fsdp": 8}
KERNEL = jax.ShapeDtypeStruct((512, 512), "float32")
ROWS = jax.ShapeDtypeStruct((8192, 512), "float32")
create_model = functools.partial(Llama, LAYERS, "scan", SHAPE)


def compile_decoder_step(mesh, tx=SGD, **options):
    def create():
        model = create_model()
        return model, nnx.Optimizer(model, tx, wrt=nnx.Param)

    @jdml.jit(mesh=mesh, donate_argnums=(0, 1), **OPTIONS, **options)
    def train_step(model, optimizer, batch):
        loss, grads = jdml.value_and_grad(cross_entropy)(model, batch)
        optimizer.update(model, grads)
        return loss

    return train_step.lower(*train_step.abstract_state(create, BATCH), BATCH).compile()


def linear_step(kernel, x):
    loss, grads = jdml.value_and_grad(lambda kernel: ((x @ kernel) ** 2).mean())(kernel)
    return kernel - grads, loss


def assert_fused_and_donated(compiled):
    assert calls_of(compiled, "cudnn") >= 2 * LAYERS  # forward and backward
    assert not_donated(compiled) < 2000  # the loss, and a pointer for each result
    assert not repeated_waits(compiled)


def test_a_scanned_decoder_needs_the_memory_of_the_trainer():
    mesh = gpu_mesh({"fsdp": 8})
    # With clipping, both steps compute the gradient's norm, which the Trainer always reports.
    tx = optax.chain(optax.clip_by_global_norm(1.0), optax.sgd(0.1, momentum=0.9))
    compiled = compile_decoder_step(mesh, tx, remat="full")
    trainer = jdml.Trainer(
        create_model, cross_entropy, tx, BATCH, mesh=mesh, remat="full", **OPTIONS
    )
    assert_fused_and_donated(compiled)
    # The Trainer has further metrics, so XLA's schedules may differ.
    assert peak_bytes(compiled) == pytest.approx(peak_bytes(trainer.lower().compile()), rel=0.03)


def test_int8_sends_a_byte_per_element_of_an_fsdp_shard_between_nodes():
    mesh = gpu_mesh(TWO_NODES)
    compiled = compile_decoder_step(mesh, codec=int8(), memory=math.inf)
    assert_fused_and_donated(compiled)
    sent = total_bytes([x for x in collectives(compiled, mesh) if "data" in x.axes])
    shard_size = sum(x.size for x in jax.tree.leaves(nnx.eval_shape(create_model))) / 8
    assert shard_size < sent < 1.1 * shard_size  # with scales, and the replicated norms


def test_workers_with_fsdp_communicate_between_nodes_only_in_a_round():
    mesh = gpu_mesh(TWO_NODES)
    compiled = compile_decoder_step(
        mesh, consensus_admm(SGD, "data", every=8), workers="data", memory=math.inf
    )
    assert_fused_and_donated(compiled)
    listed = collectives(compiled, mesh)
    assert {x.conditional for x in listed if "data" in x.axes} == {True}
    assert {x.kind for x in listed if x.axes == ("fsdp",)} >= {"all-gather", "reduce-scatter"}


def test_the_compiler_gets_the_options_for_overlap_unless_they_are_overridden():
    given = {"xla_gpu_dot_merger_threshold_mb": 1}
    step = jdml.jit(linear_step, mesh=gpu_mesh({"fsdp": 8}), compiler_options=given)
    with mock.patch("jax.jit", wraps=jax.jit) as jit:
        step.lower(KERNEL, ROWS)
    (options,) = (x.kwargs for x in jit.call_args_list if "donate_argnums" in x.kwargs)
    assert options["compiler_options"].items() >= (ASYNCHRONOUS_ON_GPU | given).items()


def test_jit_step_lowers_shapes():
    mesh = gpu_mesh({"fsdp": 8})
    step = jit_step(linear_step, mesh, jax.P("fsdp"), donate_argnums=0)
    compiled = compile_quickly(step.lower(KERNEL, ROWS))
    sizes = compiled.memory_analysis()
    assert sizes.argument_size_in_bytes == 4 * (KERNEL.size + ROWS.size) / 8
    assert sizes.alias_size_in_bytes == 4 * KERNEL.size / 8


def test_a_teacher_before_the_loss_needs_the_memory_of_one_inside():
    def distill(student, teacher, tokens, is_inside):
        early = None if is_inside else teacher(tokens)

        def loss_fn(student):
            targets = jax.nn.softmax(teacher(tokens) if is_inside else early)
            return optax.softmax_cross_entropy(student(tokens), targets).mean()

        return jdml.grad(loss_fn)(student)

    step = jdml.jit(distill, gpu_mesh({"fsdp": 8}), accumulate=8, static_argnums=3, **OPTIONS)
    models = nnx.eval_shape(lambda: (create_model(), create_model()))
    tokens = jax.ShapeDtypeStruct((128, 1024), "int32")
    before, inside = (step.lower(*models, tokens, flag).compile() for flag in (False, True))
    assert peak_bytes(before) == pytest.approx(peak_bytes(inside), rel=0.05)


@pytest.mark.parametrize(
    ("memory", "expected"),
    [(8e9, "is unfused"), (8e8, "(?s)is unfused.*micro-batches"), (1e8, r"is fused \(tiled\)")],
)
def test_an_evaluation_uses_tiles_only_if_the_scores_do_not_fit(memory, expected):
    def attend(w, x):
        return jax.nn.dot_product_attention(*jnp.einsum("bte,cehd->cbthd", x, w)).mean()

    shapes = [jax.ShapeDtypeStruct(x, "float32") for x in ((3, 64, 8, 64), (64, 2048, 64))]
    step = jdml.jit(attend, gpu_mesh({"data": 8}), memory=memory, **OPTIONS)
    assert re.search(expected, str(step.explain(*shapes)))
    assert peak_bytes(step.lower(*shapes).compile()) <= memory
