"""Checks a training step under each kind of parallelism against a single-device reference.

This part of ``jdml check`` runs the step of ``jdml train`` on a small decoder, and compares the
loss and every gradient. It also checks that a resumed run matches an uninterrupted one.
"""

import dataclasses
import functools
import math
import uuid
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import jax
import numpy as np
import optax
from flax import nnx
from jax.experimental.multihost_utils import process_allgather

from jdml._typing import PyTree
from jdml.aggregate import mean_gradients
from jdml.cli.check.result import Check, CheckResult, compared, relative_error, skipped
from jdml.compiler.planning.mesh import count_slices
from jdml.models import Transformer, TransformerConfig, training_loss
from jdml.recipes.layout import DeviceLayout, LayoutOptions, MeshConfig
from jdml.recipes.layout.layout import choose_layout
from jdml.recipes.preflight.memory import lower_step
from jdml.runtime.storage import remove
from jdml.sharding import no_mesh, shard, specs
from jdml.sharding.multihost.arrays import broadcast_from_first
from jdml.sharding.paths import leaves_with_paths
from jdml.trainer import Trainer

SEQ = 128
SMALL = TransformerConfig(num_layers=4, embed_dim=64, num_kv_heads=4, head_dim=16, mlp_dim=128)
MOST_PARTS = 4
"""Maximum number of shards of ``SMALL``. Remaining devices are used for data parallelism."""
KINDS = {
    "data": "data parallelism",
    "fsdp": "FSDP",
    "model": "tensor parallelism",
    "stage": "pipeline",
    "seq": "ring attention",
    "expert": "expert parallelism",
}
"""The kind of parallelism that each mesh axis provides."""
LIMITS = {"float32": 1e-3, "bfloat16": 0.1, "float16": 0.03}
"""Relative tolerance of each gradient. A missing sum or message causes an error of 0.5 or more."""


def checks(devices: Sequence[Any], dtype: Any, folder: Path) -> list[Check]:
    """Returns the step checks and the resume check. ``folder`` holds temporary checkpoints."""
    slice_size = len(devices) // count_slices(devices)  # only `data` spans slices
    num_shards = math.gcd(slice_size, MOST_PARTS)
    step_checks = [
        _step_check(devices, dtype, axis, -1 if axis == "data" else num_shards) for axis in KINDS
    ]
    return [*step_checks, _resume_check(_layout(devices, dtype, "fsdp", num_shards), folder)]


def _layout(devices: Sequence[Any], dtype: Any, axis: str, size: int) -> DeviceLayout:
    config = dataclasses.replace(SMALL, dtype=dtype)
    # As in the commands, a pipeline does not support the loss scaling that float16 needs.
    if axis == "stage" and dtype == "float16":
        config = SMALL
    if axis == "expert":
        # In 16 bits, some tokens would be routed to different experts than in the reference. Router
        # losses are disabled because, by design, each worker computes them on its local tokens.
        config = dataclasses.replace(
            SMALL, num_experts=MOST_PARTS, balance_weight=0.0, z_weight=0.0, dtype="float32"
        )
    sizes: dict[str, Any] = {"model": 1, axis: size}
    options = LayoutOptions(mesh=MeshConfig(**sizes))
    return choose_layout(options, config, 2 * len(devices), SEQ, devices=devices)


def _step_check(devices: Sequence[Any], dtype: Any, axis: str, size: int) -> Check:
    name = f"step: {KINDS[axis]}"
    if size == 1:
        return skipped(name, "needs an even number of devices per slice")
    layout = _layout(devices, dtype, axis, size)
    config = layout.work.shape
    # With a rate of 1, the change of the parameters is the gradient.
    tx = optax.chain(mean_gradients("data"), optax.sgd(1.0))
    batch = _batch(layout.batch, 0)
    # By default accelerators multiply float32 with fewer bits.
    precision = "highest" if config.dtype == "float32" else None

    def run() -> CheckResult:
        with jax.default_matmul_precision(precision):
            trainer = _trainer(layout, tx)
            before = process_allgather(trainer.model, tiled=True)
            metrics = trainer.step(batch)
            after = process_allgather(trainer.model, tiled=True)
        loss, gradient = _on_one_device(config, layout.batch)
        errors = {"the loss": abs(float(metrics["loss"]) / loss - 1)}
        for path, actual in leaves_with_paths(jax.tree.map(np.subtract, before, after)):
            errors[f"the gradient of {path}"] = relative_error(actual, gradient[path])
        return compared({what: (error, LIMITS[config.dtype]) for what, error in errors.items()})

    def lower() -> jax.stages.Lowered:
        with jax.default_matmul_precision(precision):
            return lower_step(layout, functools.partial(_new_model, layout), tx, batch)[0]

    remedy = f"Do not use --mesh.{axis} on these devices."
    if axis == "data":
        remedy = "Update the driver and JAX's plugin for it, and try --dtype float32."
    return Check(name, run, remedy, lower)


def _resume_check(layout: DeviceLayout, folder: Path) -> Check:
    def run() -> CheckResult:
        tx = optax.chain(mean_gradients("data"), optax.adamw(1e-2))
        batches = functools.partial(_batch, layout.batch)
        run_folder = folder / broadcast_from_first(f"resume-{uuid.uuid4().hex[:8]}")

        def train_and_get_change(name: str, num_steps: int) -> np.ndarray:
            trainer = _trainer(layout, tx)
            initial = _flat(trainer.model)
            return (
                _flat(trainer.fit(batches, run_folder / name, num_steps, plot=False).params)
                - initial
            )

        try:
            # The second run in the folder "stopped" resumes from step 2.
            train_and_get_change("stopped", 2)
            error = relative_error(
                train_and_get_change("stopped", 4), train_and_get_change("whole", 4)
            )
        finally:
            if jax.process_index() == 0:
                remove(run_folder)
        # GPUs add in varying order, and Adam enlarges that where a gradient is near 0.
        return compared({"the resumed run": (error, 0.02)})

    remedy = "Give --out a folder that all hosts see and can write: a shared disk, or a bucket."
    return Check("checkpoint and resume", run, remedy)


def _new_model(layout: DeviceLayout) -> Transformer:
    return Transformer(dataclasses.replace(layout.work.shape, **layout.changes), rngs=nnx.Rngs(0))


def _trainer(layout: DeviceLayout, tx: optax.GradientTransformation) -> Trainer:
    with no_mesh():
        graphdef, state = nnx.split(nnx.eval_shape(lambda: _new_model(layout)))
    param_specs = specs(state, layout.mesh, layout.rules)
    model = nnx.merge(graphdef, shard(_random_weights(state), layout.mesh, param_specs))
    return layout.trainer(layout.program(model), tx, _batch(layout.batch, 0))


def _random_weights(shapes: PyTree) -> PyTree:
    """Returns random weights that are identical on every host and mesh, without compiling."""
    draws = np.random.default_rng(0)

    def draw(path: Any, x: Any) -> np.ndarray:
        is_scale = "scale" in jax.tree_util.keystr(path)
        # Norm scales are centered on 1 (True), and all other weights on 0.
        return is_scale + np.float32(0.1) * draws.standard_normal(x.shape, np.float32)

    return jax.tree.map_with_path(draw, shapes)


def _batch(rows: int, number: int) -> dict[str, np.ndarray]:
    tokens = np.random.default_rng(number).integers(0, SMALL.vocab_size, (rows, SEQ + 1), np.int32)
    return {"inputs": tokens[:, :-1], "targets": tokens[:, 1:]}


def _flat(tree: PyTree) -> np.ndarray:
    return np.concatenate(jax.tree.leaves(process_allgather(tree, tiled=True)), axis=None)


@functools.cache
def _on_one_device(shape: TransformerConfig, rows: int) -> tuple[float, dict[str, np.ndarray]]:
    """Returns the reference loss and gradients of batch 0, in float32 with unfused attention."""
    plain = dataclasses.replace(shape, dtype="float32", attention="full")
    with no_mesh(), jax.default_matmul_precision("highest"):
        graphdef, state = nnx.split(nnx.eval_shape(lambda: Transformer(plain, rngs=nnx.Rngs(0))))

        def loss_fn(params: PyTree, batch: dict[str, jax.Array]) -> jax.Array:
            return training_loss(nnx.merge(graphdef, params), batch["inputs"], batch["targets"])[0]

        params = nnx.to_pure_dict(_random_weights(state))
        local_result = jax.device_get(jax.jit(jax.value_and_grad(loss_fn))(params, _batch(rows, 0)))
    # Hosts may round differently, and must agree on the status.
    loss, gradient = broadcast_from_first(local_result)
    return float(loss), dict(leaves_with_paths(gradient))
