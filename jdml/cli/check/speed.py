"""Times a matmul, the links between the devices, and a training step."""

import dataclasses
import functools
import statistics
import time
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import nnx
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from jdml.aggregate import mean_gradients
from jdml.cli.check.result import Check, CheckResult, skipped
from jdml.compiler.costs.chips.hardware import find_chip
from jdml.compiler.costs.schedule.estimate import can_estimate, estimate_step_time
from jdml.compiler.costs.schedule.step_time import format_time
from jdml.compiler.planning.mesh import build_mesh
from jdml.models import Transformer, TransformerConfig
from jdml.recipes.layout import LayoutOptions, MeshConfig
from jdml.recipes.layout.layout import choose_layout, flops_per_token
from jdml.recipes.preflight.memory import lower_step
from jdml.runtime.wording import format_bytes
from jdml.sharding import init
from jdml.sharding.multihost.arrays import broadcast_from_first
from jdml.sharding.programs.unreadable import skipped_if_unreadable

REPEATS = 5
SLOW_PRODUCT, SLOW_STEP = 0.25, 0.1
"""Fractions of peak FLOP/s below which the matmul and the training step are reported as slow."""


@dataclasses.dataclass(frozen=True)
class Sizes:
    """The per-device problem sizes of the benchmarks.

    Attributes:
      side: Side length of the square matrices in the matmul.
      elements: Length of the float32 vector in the all-reduce.
      model: The decoder to train.
      rows, seq_len: Per-device batch size and sequence length.
    """

    side: int
    elements: int
    model: TransformerConfig
    rows: int
    seq_len: int


ON_CPUS = Sizes(1024, 1 << 22, TransformerConfig(), 4, 256)
_WIDE = TransformerConfig(
    vocab_size=32_768, embed_dim=2048, num_heads=16, num_kv_heads=8, head_dim=128, mlp_dim=8192,
    tie_embeddings=True, remat="dots",
)  # fmt: skip
ON_ACCELERATORS = Sizes(8192, 1 << 26, _WIDE, 2, 2048)
"""According to the GPU compiler, this step needs 6.6 GB, so it fits on a T4."""


def checks(devices: Sequence[Any], dtype: Any) -> list[Check]:
    """Returns the benchmarks. Each runs on all devices at once, so the slowest sets the time."""
    sizes = ON_CPUS if devices[0].platform == "cpu" else ON_ACCELERATORS
    chip = find_chip(devices[0].device_kind)
    # The published peak applies to 16-bit matmuls only.
    peak = chip.flops if chip and dtype != "float32" else None
    mesh = build_mesh({"data": len(devices)}, devices)
    return [
        _matmul_check(mesh, sizes, dtype, peak),
        _all_reduce_check(mesh, sizes),
        _training_step_check(mesh, sizes, dtype, peak),
    ]


def _matmul_check(mesh: Mesh, sizes: Sizes, dtype: Any, peak: float | None) -> Check:
    x = _per_device_array(mesh, (sizes.side, sizes.side), dtype)
    program = jax.jit(lambda x: x @ x)

    def run() -> CheckResult:
        rate = 2 * sizes.side**3 / _median_seconds(functools.partial(program, _random(x)))
        text = f"{rate / 1e12:.3g} TFLOP/s per device"
        if peak is None:
            return CheckResult("ok", text)
        status: Any = "ok" if rate >= SLOW_PRODUCT * peak else "slow"
        return CheckResult(status, f"{text}, {rate / peak:.0%} of the peak")

    remedy = "Look for other jobs on the devices, and for limits on power and temperature."
    return Check("speed: matmul", run, remedy, lambda: program.lower(x))


def _all_reduce_check(mesh: Mesh, sizes: Sizes) -> Check:
    name = "speed: all-reduce"
    if mesh.size == 1:
        return skipped(name, "needs two devices")
    x = _per_device_array(mesh, (sizes.elements,), jnp.float32)
    program = jax.jit(lambda x: x.sum(0), out_shardings=NamedSharding(mesh, P()))

    def run() -> CheckResult:
        size, seconds = 4 * sizes.elements, _median_seconds(functools.partial(program, _random(x)))
        sent = 2 * (mesh.size - 1) / mesh.size * size  # the least that a device must send
        bandwidth = f"{format_bytes(sent / seconds)}/s per device (bus bandwidth)"
        return CheckResult("ok", f"{format_bytes(size)} in {1e3 * seconds:.3g} ms, {bandwidth}")

    remedy = "NCCL_DEBUG=INFO shows which links GPUs use."
    return Check(name, run, remedy, lambda: program.lower(x))


def _training_step_check(mesh: Mesh, sizes: Sizes, dtype: Any, peak: float | None) -> Check:
    config, batch_size = dataclasses.replace(sizes.model, dtype=dtype), sizes.rows * mesh.size
    options, devices = LayoutOptions(mesh=MeshConfig(model=1)), list(mesh.devices.flat)
    layout = choose_layout(options, config, batch_size, sizes.seq_len, devices=devices)
    tx = optax.chain(mean_gradients("data"), optax.adamw(1e-4))
    tokens = np.random.default_rng(0).integers(
        0, config.vocab_size, (batch_size, sizes.seq_len), np.int32
    )
    batch = {"inputs": tokens, "targets": tokens}

    def make_model() -> Transformer:
        return Transformer(config, rngs=nnx.Rngs(0))

    def run() -> CheckResult:
        trainer = layout.trainer(
            layout.program(init(make_model, layout.mesh, layout.rules)), tx, batch
        )
        seconds = _median_seconds(lambda: trainer.step(batch))
        rate = tokens.size / seconds
        text = f"{rate:,.0f} tokens/s with {config.num_params / 1e6:.3g} million parameters"
        times = ""
        if can_estimate(devices[0]):
            with skipped_if_unreadable("the step time is not estimated"):
                estimate = estimate_step_time(trainer.lower().compile())
                times = f"; measured {format_time(seconds)}, {estimate}"
        if peak is None:
            return CheckResult("ok", f"{text}; no MFU, as the peak is unknown{times}")
        mfu = rate * flops_per_token(config, sizes.seq_len, adapters=False) / (peak * mesh.size)
        return CheckResult("ok" if mfu >= SLOW_STEP else "slow", f"{text}, MFU {mfu:.0%}{times}")

    remedy = (
        "If the all-reduce is slow, compress it (--codec) or exchange rarely (--method local); "
        "jdml choose ranks the methods. Otherwise --profile of a run shows where the time goes."
    )
    return Check(
        "speed: training step", run, remedy, lambda: lower_step(layout, make_model, tx, batch)[0]
    )


def _per_device_array(mesh: Mesh, shape: tuple[int, ...], dtype: Any) -> jax.ShapeDtypeStruct:
    """Returns an abstract array that stacks one array of ``shape`` per device."""
    return jax.ShapeDtypeStruct((mesh.size, *shape), dtype, sharding=NamedSharding(mesh, P("data")))


def _random(like: jax.ShapeDtypeStruct) -> jax.Array:
    """Returns random inputs, because chips multiply zeros with less power and a higher clock."""
    draw = functools.partial(jax.random.normal, shape=like.shape, dtype=like.dtype)
    return jax.jit(draw, out_shardings=like.sharding)(jax.random.key(0))


def _median_seconds(call: Callable[[], Any]) -> float:
    """Returns the median duration of ``call`` on host 0, after one warm-up call."""
    ends = []
    for _ in range(REPEATS + 1):
        jax.block_until_ready(call())
        ends.append(time.perf_counter())
    return float(broadcast_from_first(statistics.median(np.diff(ends))))
