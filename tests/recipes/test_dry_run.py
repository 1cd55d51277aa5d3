"""A dry run reads memory and traffic from a step that is compiled for shapes."""

import re

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

from jdml.aggregate import average_params, mean_gradients
from jdml.models import Transformer, TransformerConfig, add_lora
from jdml.models.pretrained.quantized_shapes import abstract_decoder
from jdml.recipes.layout import LayoutOptions, MeshConfig
from jdml.recipes.layout.layout import choose_layout
from jdml.recipes.methods import MethodOptions, build_optimizer
from jdml.recipes.preflight.dry_run import dry_run as report_of
from jdml.recipes.preflight.memory import MemoryProfile
from jdml.sharding import init
from jdml.train import all_but
from jdml.train.monitor.progress import format_bytes
from tests.support.accelerators import as_accelerators

pytestmark = pytest.mark.slow

BATCH = dict.fromkeys(("inputs", "targets"), np.zeros((2, 8), np.int32))


def two_workers(shape):
    options = LayoutOptions(mesh=MeshConfig(model=1))
    return choose_layout(options, shape, 2, 8, devices=jax.devices()[:2])


def dry_run(layout, make, tx, batch, **options):
    return report_of(MemoryProfile.of_layout(layout, make, tx, batch, **options))


def test_a_model_far_larger_than_the_memory():
    shape = TransformerConfig(num_layers=1000, embed_dim=8192, mlp_dim=8192)
    tx = optax.chain(mean_gradients("data"), optax.adam(1.0))
    make = lambda: Transformer(shape, rngs=nnx.Rngs(0))  # noqa: E731
    memory, traffic = dry_run(two_workers(shape), make, tx, BATCH)
    whole = 4 * shape.num_params
    assert f"trained parameters {format_bytes(whole)};" in memory
    assert f"optimizer and method {format_bytes(2 * whole)};" in memory
    assert f"loading {format_bytes(4 * whole)} does not fit" in " ".join(memory.split())
    assert traffic.endswith(f": {format_bytes(whole)} to other workers")  # 2 (n - 1) / n of it


def test_figures_that_cannot_be_read_are_called_unknown_or_estimated(caplog):
    shape = TransformerConfig(num_layers=1, embed_dim=32, mlp_dim=32)
    tx = optax.chain(mean_gradients("data"), optax.adam(1.0))
    with as_accelerators("h100") as chip:
        layout = two_workers(shape)
        profile = MemoryProfile.of_layout(
            layout, lambda: Transformer(shape, rngs=nnx.Rngs(0)), tx, BATCH
        )
        chip.hide("as_text")
        chip.hide("memory_analysis")
        memory, traffic = report_of(profile)
        assert profile.step == profile.evaluation == layout.estimate.training
    assert memory.startswith("The memory of a device is unknown: ")
    assert traffic.startswith("What a step sends is unknown: ")
    assert caplog.text.count("the sizes in memory are estimates") == 1


def test_adapters_on_the_shapes_of_narrow_weights_with_local_steps():
    shape = TransformerConfig(num_layers=1, embed_dim=1024, mlp_dim=16_384)
    layout = two_workers(shape)
    graphdef, shapes = nnx.split(abstract_decoder(shape, layout.mesh, layout.rules, "int8"))

    def make():
        zeros = jax.tree.map(lambda x: jnp.zeros(x.shape, x.dtype), shapes)
        return add_lora(nnx.merge(graphdef, zeros))

    tx = optax.chain(optax.sgd(1.0), average_params("data", every=4))
    memory, traffic = dry_run(layout, make, tx, BATCH, frozen=all_but("/lora/"))
    frozen = float(memory.partition("frozen parameters and batch ")[2].partition(" MB")[0])
    assert frozen * 1e6 == pytest.approx(shape.num_params, rel=0.1)  # and scales, and the tables
    assert "in a step that ends a round" in traffic


@pytest.mark.parametrize(
    "given",
    [
        {"method": "one-bit-adam"},
        {"method": "zero-one-adam"},
        {"method": "streaming-diloco", "every": 4, "dtype": "float16"},
    ],
    ids=lambda given: given["method"],
)
def test_the_bytes_are_those_of_the_steps_of_a_run(given, tmp_path):
    given = dict(given)
    dtype = given.pop("dtype", "float32")
    shape = TransformerConfig(num_layers=1, embed_dim=16, mlp_dim=16, head_dim=4, dtype=dtype)
    layout = two_workers(shape)
    tx = build_optimizer(MethodOptions(**given), 10, "data", 2)
    make = lambda: Transformer(shape, rngs=nnx.Rngs(0))  # noqa: E731
    stated = re.findall(r": (.*)", dry_run(layout, make, tx, BATCH)[1])
    trainer = layout.trainer(layout.program(init(make, layout.mesh, layout.rules)), tx, BATCH)
    batch = jax.device_put(BATCH, layout.batch_sharding)
    rows = trainer.fit(lambda _: batch, tmp_path, 10).rows
    sent = {row["bytes_per_step"] for row in rows if row.get("branch.finite", 1)}
    assert set(stated) == {f"{format_bytes(n)} to other workers" if n else "none" for n in sent}
