"""A Llama's step with hand-written parallelism, under plain ``jax.jit``.

It has Megatron's tensor and sequence parallelism over ``model``, FSDP over ``fsdp`` and ``seq``,
DeepSpeed Ulysses over ``seq``, cuDNN's attention, rematerialization, and a chunked loss.
"""

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax
from flax import nnx
from jax.ad_checkpoint import checkpoint_name
from jax.sharding import Mesh

from benchmarks.memory.by_hand import POLICIES, lower_sharded_step
from benchmarks.memory.models import Llama, LlamaLayer, with_positions
from benchmarks.scaling.jobs import Job
from jdml.compiler.planning.scan_overlap import QUEUE_LENGTH
from jdml.sharding.programs.overlap import QUEUE_ON_GPU

AXES = ("data", "fsdp", "seq", "model")
BATCH, WEIGHTS = ("data", "fsdp"), ("fsdp", "seq")

RESIDUAL = jax.P(BATCH, ("seq", "model"), None)
GATHERED = jax.P(BATCH, "seq", None)
HIDDEN = jax.P(BATCH, "seq", "model")
HEADS = jax.P(BATCH, None, ("model", "seq"), None)

MAXTEXT_OPTIONS = {
    "xla_gpu_pipeline_all_gather": "COLLECTIVE_PIPELINING_MODE_ON",
    "xla_gpu_pipeline_reduce_scatter": "COLLECTIVE_PIPELINING_MODE_ON",
    "xla_gpu_pipeline_all_reduce": "COLLECTIVE_PIPELINING_MODE_ON",
    "xla_gpu_enable_triton_gemm": False,
    "xla_gpu_all_reduce_combine_threshold_bytes": 2**30,
    "xla_gpu_all_gather_combine_threshold_bytes": 2**27,
    "xla_gpu_reduce_scatter_combine_threshold_bytes": 2**27,
    "xla_gpu_enable_while_loop_double_buffering": True,
    "xla_gpu_enable_all_gather_combine_by_dim": False,
    "xla_gpu_enable_reduce_scatter_combine_by_dim": False,
    "xla_disable_hlo_passes": "rematerialization",
}
"""The XLA options of MaxText's script for Llama 3.1 405B on H100s, with the names of jax 0.12."""


def list_option_sets(job: Job) -> dict[str, dict[str, Any]]:
    """Returns the XLA options to try for the step, each on top of jdml's defaults."""
    overlap_limit = {QUEUE_ON_GPU: QUEUE_LENGTH}
    sets: dict[str, dict[str, Any]] = {"jdml": {}, "MaxText": MAXTEXT_OPTIONS}
    sets["MaxText, overlap limit"] = MAXTEXT_OPTIONS | overlap_limit
    if job.sizes.get("data", 1) > 1:
        sets["jdml, overlap limit"] = overlap_limit
    return sets


def make_policy(remat: str | tuple[str, ...]) -> Callable[..., bool] | None:
    """Returns one of ``POLICIES``, or a policy that saves the named projections or attention."""
    if isinstance(remat, str):
        return POLICIES[remat]

    def is_saved(primitive: Any, *_: Any, **params: Any) -> bool:
        if primitive.name.startswith("dot_product_attention"):
            return "attention" in remat
        return primitive.name == "name" and params["name"] in remat

    return is_saved


def sharded_loss(model: Llama, batch: Any, mesh: Mesh, job: Job) -> jax.Array:
    """Computes ``cross_entropy`` with a sharding constraint on every activation."""

    def constrain(x: jax.Array, spec: jax.P) -> jax.Array:
        return jax.lax.with_sharding_constraint(x, jax.NamedSharding(mesh, spec))

    def gather(x: jax.Array) -> jax.Array:
        return constrain(constrain(x, RESIDUAL), GATHERED)

    @jax.shard_map(mesh=mesh, in_specs=HEADS, out_specs=HEADS, check_vma=False)
    def attend(query: jax.Array, key: jax.Array, value: jax.Array) -> jax.Array:
        query, key = with_positions(query), with_positions(key)
        return jax.nn.dot_product_attention(
            query, key, value, is_causal=True, implementation="cudnn"
        )

    policy = make_policy(job.hand_remat)

    @functools.partial(jax.checkpoint, policy=policy, prevent_cse=job.form != "scan")
    def apply_layer(x: jax.Array, layer: LlamaLayer) -> jax.Array:
        def project(name: str, inputs: jax.Array) -> jax.Array:
            return checkpoint_name(getattr(layer, name)(inputs), name)

        normed, heads = gather(layer.attention_norm(x)), (*x.shape[:2], -1, layer.head_dim)
        projected = (project(name, normed) for name in ("query", "key", "value"))
        attended = attend(*(constrain(y, HIDDEN).reshape(heads) for y in projected))
        x += constrain(project("out", constrain(attended.reshape(x.shape), HIDDEN)), RESIDUAL)
        normed = gather(layer.mlp_norm(x))
        gate = constrain(project("gate", normed), HIDDEN)
        up = constrain(project("up", normed), HIDDEN)
        return constrain(x + project("down", nnx.silu(gate) * up), RESIDUAL)

    def split_into_chunks(x: jax.Array) -> jax.Array:
        """Takes each chunk's positions from all devices of ``seq``."""
        return jnp.moveaxis(x.reshape(len(x), -1, job.hand_chunks, *x.shape[2:]), 2, 0)

    def chunk_loss(chunk: tuple[jax.Array, jax.Array]) -> jax.Array:
        logits = constrain(model.head(gather(chunk[0])), HIDDEN).astype(jnp.float32)
        return optax.softmax_cross_entropy_with_integer_labels(logits, chunk[1]).mean()

    x = model.layers.fold(apply_layer, constrain(model.embed(batch["inputs"]), RESIDUAL))
    outputs = model.norm(x), batch["targets"]
    if job.hand_chunks == 1:
        return chunk_loss(outputs)
    return jax.lax.map(jax.checkpoint(chunk_loss), tuple(map(split_into_chunks, outputs))).mean()


def choose_spec(path: str, x: jax.ShapeDtypeStruct) -> jax.P:
    """Returns the spec of a parameter, or of its optimizer state."""
    if x.ndim < 2 or "norm" in path:
        return jax.P()
    is_row_parallel = any(name in path for name in ("out", "down", "embed"))
    matrix = ("model", WEIGHTS) if is_row_parallel else (WEIGHTS, "model")
    return jax.P(*[None] * (x.ndim - 2), *matrix)


def lower_by_hand(job: Job, mesh: Mesh) -> jax.stages.Lowered:
    """Lowers the job's step for a mesh that has all ``AXES``."""
    loss_fn = functools.partial(sharded_loss, mesh=mesh, job=job)
    optimizer, batch_sharding = job.make_optimizer(mesh), jax.NamedSharding(mesh, jax.P(BATCH))
    create_model: Callable[[], Any] = job.create_model
    return lower_sharded_step(
        create_model, loss_fn, optimizer, job.batch, batch_sharding, choose_spec
    )
