"""The step of ``jdml train`` for a job with experts: jdml's own decoder, with sharding rules."""

import jax

from benchmarks.maxtext.own import lower
from benchmarks.scaling.experts import QwenShape
from benchmarks.scaling.jobs import MODELS, Job


def lower_decoder(job: Job, devices: list[jax.Device], out: str) -> jax.stages.Lowered:
    """Lowers the decoder with the job's sizes and mesh; ``out`` is an empty folder."""
    depth, shape = MODELS[job.model]
    assert isinstance(shape, QwenShape)
    model = {
        "num-layers": depth,
        "embed-dim": shape.width,
        "num-heads": shape.num_heads,
        "num-kv-heads": shape.num_kv_heads,
        "head-dim": shape.head_dim,
        "mlp-dim": shape.hidden,
        "num-experts": shape.num_experts,
        "experts-per-token": shape.experts_per_token,
        "max-seq-len": job.length,
        "remat": job.hand_remat,
    }
    options = [
        f"--batch {job.sequences} --seq-len {job.length} --steps 1000",
        f"--vocab-size {shape.vocabulary} --model.query-key-norm",
        *(f"--model.{name} {value}" for name, value in model.items()),
        *(f"--mesh.{axis} {size}" for axis, size in job.sizes.items()),
    ]
    return lower(devices, [*" ".join(options).split(), "--out", out])
