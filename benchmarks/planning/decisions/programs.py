"""The programs of the record: models of other benchmarks, with an entry point and its options.

A name is ``GROUP/MODEL-VARIANT``. The limit of ``barely`` is just above the size of the step
without savings, and no step fits that of ``nowhere``. A changed program needs a new record.
"""

import functools
from collections.abc import Callable
from typing import Any, Literal, NamedTuple

import optax

from benchmarks.memory import batches
from benchmarks.memory.models import Llama, LlamaShape, cross_entropy
from benchmarks.plain import programs as plain
from benchmarks.scaling.jobs import JOBS
from benchmarks.zoo import ZOO, Model, huge
from jdml._typing import PyTree

EntryPoint = Literal["jit", "trainer", "forward"]
"""``forward`` is the loss alone under ``jdml.jit``, a step without gradients."""
Exchange = Literal["exact", "int8", "local_sgd"]
"""How ``data`` combines its results: exactly, with a codec, or as workers."""

ADAMW = optax.adamw(1e-3)
MODELS = ZOO | {"capped": huge.capped}


class Problem(NamedTuple):
    """A program for one device, whose loss takes ``(model, batch)``."""

    create: Callable[[], Any]
    loss_fn: Callable[[Any, PyTree], Any]
    tx: optax.GradientTransformation
    batch: PyTree


class Program(NamedTuple):
    """A problem for ``num_gpus`` described H100s, or with 0 for eight CPU devices."""

    make_problem: Callable[[], Problem]
    entry_point: EntryPoint
    num_gpus: int
    options: dict[str, Any]
    exchange: Exchange = "exact"


def _to_problem(make_model: Callable[[], Model]) -> Problem:
    model = make_model()

    def loss_fn(params: PyTree, batch: PyTree) -> Any:
        return model.loss_fn(params, batch, None)[0]

    assert model.create is not None
    return Problem(model.create, loss_fn, ADAMW, model.batch)


def _on_cpus(
    name: str, samples: int, entry_point: EntryPoint, exchange: Exchange = "exact", **options: Any
) -> Program:
    """A tiny model of the zoo."""
    make_model = functools.partial(MODELS[name], samples=samples)
    return Program(functools.partial(_to_problem, make_model), entry_point, 0, options, exchange)


def _from_zoo(
    name: str,
    samples: int,
    entry_point: EntryPoint,
    exchange: Exchange = "exact",
    num_gpus: int = 8,
    **options: Any,
) -> Program:
    """A large model of the zoo."""
    make_model = functools.partial(MODELS[name], large=True, samples=samples)
    make_problem = functools.partial(_to_problem, make_model)
    return Program(make_problem, entry_point, num_gpus, options, exchange)


def _from_plain(name: str, entry_point: EntryPoint) -> Program:
    """A model of ``benchmarks.plain``, without options."""
    return Program(functools.partial(_to_problem, plain.PROGRAMS[name]), entry_point, 8, {})


def _from_scaling(name: str, entry_point: EntryPoint) -> Program:
    """A job of ``benchmarks.scaling``, at its real size."""
    job = JOBS[name]
    problem = Problem(job.create_model, job.loss_fn, job.make_optimizer(), job.batch)
    options = {"mesh": job.sizes or None, "precision": job.precision}
    return Program(lambda: problem, entry_point, job.num_gpus, options)


def _from_batches(name: str, entry_point: EntryPoint) -> Program:
    """A job of ``benchmarks.memory.batches``, at its real size, with scanned layers."""
    model_class, depth, loss_fn, batch, (_, num_gpus) = batches.ROWS[name]
    problem = Problem(functools.partial(model_class, depth, "scan"), loss_fn, ADAMW, batch)
    return Program(lambda: problem, entry_point, num_gpus, {})


def _make_long_llama() -> Problem:
    """A small Llama on long sequences in float32, for which attention has no kernel."""
    shape = LlamaShape(1024, 4096, num_heads=8, num_kv_heads=8, vocabulary=1024, dtype="float32")
    create = functools.partial(Llama, 2, "scan", shape)
    return Problem(create, cross_entropy, ADAMW, batches.tokens(8, 8192))


DATA = {"data": 8}
FSDP = {"fsdp": 8}
STAGES = {"stage": 2, "fsdp": 4}
BF16 = {"precision": "bfloat16"}

PROGRAMS: dict[str, Program] = {
    "cpu/unet-roomy": _on_cpus("unet", 1024, "trainer", memory=1e9),
    "cpu/unet-tight": _on_cpus("unet", 4096, "jit", mesh=DATA, memory=60e6),
    "cpu/gpt_loop-tight": _on_cpus("gpt_loop", 512, "trainer", memory=25e6),
    "cpu/gpt_scan-codec": _on_cpus("gpt_scan", 256, "jit", "int8", memory=16e6),
    "cpu/gru-workers": _on_cpus("gru", 2048, "trainer", "local_sgd", memory=12e6),
    "cpu/resnet-barely": _on_cpus("resnet", 2048, "jit", memory=75e6),
    "cpu/fourier-no_remat": _on_cpus("fourier", 512, "trainer", remat="none", memory=12e6),
    "cpu/capped-chunks": _on_cpus("capped", 8, "jit", mesh=DATA, memory=2.5e6),
    "cpu/tied_vocabulary-forward": _on_cpus("tied_vocabulary", 512, "forward", memory=15e6),
    "cpu/graph-nowhere": _on_cpus("graph", 8192, "jit", mesh=DATA, memory=8e6),
    "zoo/gpt_loop-roomy": _from_zoo("gpt_loop", 128, "trainer", **BF16),
    "zoo/gpt_loop-tight": _from_zoo("gpt_loop", 128, "trainer", memory=4e9, **BF16),
    "zoo/gpt_loop-tighter": _from_zoo("gpt_loop", 128, "jit", memory=1.2e9, **BF16),
    "zoo/unet-roomy": _from_zoo("unet", 512, "jit"),
    "zoo/unet-barely": _from_zoo("unet", 512, "jit", memory=4.5e9),
    "zoo/unet-tight": _from_zoo("unet", 512, "jit", memory=3e9),
    "zoo/unet-tighter": _from_zoo("unet", 512, "trainer", mesh=DATA, memory=1e9),
    "zoo/unet-one_each": _from_zoo("unet", 8, "jit", memory=1.5e8),
    "zoo/unet-unsplit": _from_zoo("unet", 512, "jit", mesh=DATA, accumulate=1, memory=3.6e9),
    "zoo/resnet-barely": _from_zoo("resnet", 1024, "trainer", memory=4.1e9),
    "zoo/resnet-tight": _from_zoo("resnet", 1024, "trainer", memory=3.5e9),
    "zoo/resnet-nowhere": _from_zoo("resnet", 1024, "trainer", mesh=DATA, memory=0.8e9),
    "zoo/resnet-too_large": _from_zoo(
        "resnet", 1024, "trainer", mesh=DATA, remat="full", memory=2e9
    ),
    "zoo/fourier-tight": _from_zoo("fourier", 512, "jit", memory=1e9),
    "zoo/graph-barely": _from_zoo("graph", 262144, "jit", memory=2.3e9),
    "zoo/graph-tight": _from_zoo("graph", 262144, "jit", mesh=DATA, memory=2e9),
    "zoo/gru-tight": _from_zoo("gru", 8192, "trainer", memory=2e9),
    "zoo/dit-accumulate": _from_zoo("dit", 1024, "trainer", accumulate=2, memory=1.2e9, **BF16),
    "zoo/dit-remat_full": _from_zoo("dit", 1024, "jit", remat="full", memory=1.2e9, **BF16),
    "zoo/dit-no_remat": _from_zoo("dit", 1024, "trainer", remat="none", memory=1.2e9, **BF16),
    "zoo/vit-codec": _from_zoo("vit", 1024, "jit", "int8", num_gpus=16, memory=1.2e9, **BF16),
    "zoo/dit-workers": _from_zoo("dit", 1024, "jit", "local_sgd", memory=1.2e9, **BF16),
    "zoo/gpt_scan-workers": _from_zoo(
        "gpt_scan", 64, "trainer", "local_sgd", num_gpus=16, memory=6e9, **BF16
    ),
    "zoo/gpt_scan-pipeline": _from_zoo("gpt_scan", 64, "trainer", mesh=STAGES, memory=6e9, **BF16),
    "zoo/gpt_loop-chunks": _from_zoo("gpt_loop", 8, "jit", mesh=FSDP, memory=0.6e9),
    "zoo/llama-tiles": Program(_make_long_llama, "jit", 8, {"memory": 2e9}),
    "zoo/capped-chunks": _from_zoo("capped", 8, "trainer", mesh=FSDP, memory=10e9, **BF16),
    "zoo/tied_vocabulary-forward": _from_zoo("tied_vocabulary", 64, "forward", memory=3e9, **BF16),
    "zoo/ragged_experts-tight": _from_zoo("ragged_experts", 256, "jit", memory=2e9, **BF16),
    "zoo/clip-tight": _from_zoo("clip", 8192, "trainer", memory=3e9, **BF16),
    "plain/switched_experts": _from_plain("switched_experts", "jit"),
    "plain/odd_nodes": _from_plain("odd_nodes", "jit"),
    "plain/odd_edges": _from_plain("odd_edges", "trainer"),
    "plain/odd_batch": _from_plain("odd_batch", "jit"),
    "plain/odd_vocabulary": _from_plain("odd_vocabulary", "trainer"),
    "plain/few_tokens": _from_plain("few_tokens", "jit"),
    "plain/convolutions": _from_plain("convolutions", "trainer"),
    "plain/recurrence": _from_plain("recurrence", "jit"),
    "plain/large_table": _from_plain("large_table", "trainer"),
    "plain/two_towers": _from_plain("two_towers", "jit"),
    "jobs/node": _from_scaling("node", "trainer"),
    "jobs/fsdp": _from_scaling("fsdp", "jit"),
    "jobs/tensor": _from_scaling("tensor", "trainer"),
    "jobs/405B": _from_scaling("405B", "jit"),
    "jobs/128k": _from_scaling("128k", "trainer"),
    "jobs/256k": _from_scaling("256k", "jit"),
    "jobs/int8": _from_scaling("int8", "trainer"),
    "jobs/muon": _from_scaling("muon", "trainer"),
    "jobs/node-float8": _from_scaling("node-float8", "jit"),
    "jobs/moe-expert": _from_scaling("moe-expert", "jit"),
    "jobs/moe-16": _from_scaling("moe-16", "trainer"),
    "jobs/llama-batch": _from_batches("llama", "jit"),
    "jobs/clip-batch": _from_batches("clip", "trainer"),
}
