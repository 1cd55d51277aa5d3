"""``mesh={"seq": n}`` shards the rows of an unchanged model, and gives one device's result."""

import io
import re

import jax
import numpy as np
import optax
import pytest
from flax import nnx
from rich.console import Console

import jdml
from jdml.aggregate import consensus_admm, mean_gradients
from jdml.communicate.codecs import int8
from jdml.compiler.gradient_passes.auto_sharding import weight_sharding
from jdml.compiler.gradient_passes.auto_sharding.traffic import total_bytes
from jdml.sharding import collectives
from jdml.sharding.programs.flops import program_flops
from tests.step.positions.networks import (
    NETWORKS,
    WIDTH,
    Network,
    loss_fn,
    make_network,
    make_step,
    train_on_one_device,
    with_optimizer,
)
from tests.support.accelerators import as_accelerators
from tests.support.sharded import assert_split
from tests.support.two_processes import launch

MESH = {"data": 2, "seq": 4}
SGD = optax.sgd(0.5)

# What `explain` says of the networks in which an operation needs all rows.
NEEDS_ALL_ROWS = {
    "channels first": "the reshape at .* all-to-alls",
    "attention": "the matmul at .* is gathered",
    "spectral": "the fft at .* all-to-alls",
    "few rows": "the positions are gathered at .* leaves fewer positions than devices",
    "nearest": "the indexing at .* all-to-alls",
    "linear": "the resampling at .* all-to-alls",
}


def make_trainer(create, images, optimizer=SGD, **options):
    console = Console(file=io.StringIO(), width=400)
    return jdml.Trainer(create, loss_fn, optimizer, images, console=console, **options)


def make_jit(**options):
    return jdml.jit(make_step(jdml.value_and_grad), console=Console(quiet=True), **options)


def assert_same_state(found, expected, atol=1e-5):
    states = (nnx.state(model, (nnx.Param, nnx.BatchStat)) for model in (found, expected))
    for arrays in zip(*map(jax.tree.leaves, states), strict=True):
        np.testing.assert_allclose(*arrays, atol=atol)


def train(way, create, images, num_steps=2, **options):
    """Returns the model, the losses, the compiled step and the report."""
    if way == "trainer":
        trainer = make_trainer(create, images, **options)
        losses = [trainer.step(images)["loss"] for _ in range(num_steps)]
        return trainer.model, losses, trainer.lower().compile(), trainer.explain()
    step = make_jit(**options)
    arguments = *step.init(lambda: with_optimizer(create()), images), images
    losses = [step(*arguments) for _ in range(num_steps)]
    return arguments[0], losses, step.lower(*arguments).compile(), step.explain(*arguments)


@pytest.mark.quick("unet-trainer", "uneven-jit")
@pytest.mark.parametrize("way", ["trainer", "jit"])
@pytest.mark.parametrize("name", NETWORKS)
def test_rows_divide_the_work_and_keep_the_result(name, way):
    create, images = make_network(name)
    expected, expected_losses = train_on_one_device(create, images)
    model, losses, compiled, report = train(way, create, images, mesh=MESH)
    np.testing.assert_allclose(losses, expected_losses, rtol=1e-5)
    assert_same_state(model, expected)

    plain = nnx.jit(make_step(nnx.value_and_grad)).lower(*with_optimizer(create()), images)
    assert 8 * program_flops(compiled) < 1.2 * program_flops(plain.compile().compiled)
    assert any(line.startswith("'seq' splits dim 1 of the batch's") for line in report.lines)
    reasons = [line for line in report.lines if line.endswith(" sent)")]
    kinds = {collective.kind for collective in collectives(compiled)}
    if name in NEEDS_ALL_ROWS:
        (reason,) = reasons
        assert re.match(NEEDS_ALL_ROWS[name], reason)
        assert ("all-gather" in kinds) == ("gathered" in reason)
    else:
        assert not reasons
        assert "all-gather" not in kinds
        assert ("all-to-all" in kinds) == (name == "fused attention")


@pytest.mark.slow
def test_a_prediction_sends_the_halos_that_explain_names():
    create, images = make_network("volume")
    model = create()
    predict = jdml.jit(lambda model, x: model(x), mesh=MESH, console=Console(quiet=True))
    np.testing.assert_allclose(predict(model, images), create()(images), atol=1e-5)
    listed = collectives(predict.lower(model, images).compile())
    sent = total_bytes(x for x in listed if x.kind == "collective-permute")
    assert f"sends about {sent / 1e3:.2f} kB of halos" in str(predict.explain(model, images))


@pytest.mark.slow
def test_a_prediction_gets_sharded_rows_if_one_example_does_not_fit():
    create, _ = make_network("scanned")
    image = np.ones((1, 256, 256, 3), np.float32)
    predict = jdml.jit(lambda model, x: model(x), memory=3e6, console=Console(quiet=True))
    predicted = predict(create(), image)
    assert predicted.sharding.mesh.shape["seq"] == 8
    np.testing.assert_allclose(predicted, create()(image), atol=1e-5)


@pytest.mark.slow
def test_periodic_padding_builds_no_array_with_all_rows():
    create, _ = make_network("periodic")
    image = np.ones((1, 512, 64, 3), np.float32)
    temporary_bytes = []
    for size in (2, 8):
        compiled = make_trainer(create, image, mesh={"seq": size}).lower().compile()
        temporary_bytes.append(compiled.memory_analysis().temp_size_in_bytes)
    assert temporary_bytes[1] < temporary_bytes[0] / 3


@pytest.mark.slow
def test_the_trainer_evaluates_predicts_and_verifies_with_other_sizes():
    create, images = make_network("uneven", batch_size=4)
    trainer = make_trainer(create, images, mesh=MESH)
    model = create()
    others = images[:3, :45]
    np.testing.assert_allclose(trainer.evaluate(others)["loss"], loss_fn(model, others), rtol=1e-5)
    predicted = trainer.predict(others, lambda model, x: model(x))
    np.testing.assert_allclose(predicted, model(others), atol=1e-5)
    assert trainer.verify(images)


@pytest.mark.slow
@pytest.mark.parametrize("way", ["trainer", "jit"])
@pytest.mark.parametrize(
    ("options", "atol"),
    [
        ({"mesh": {"fsdp": 2, "seq": 4}}, 1e-5),
        ({"mesh": {"data": 2, "seq": 2, "model": 2}}, 1e-5),
        ({"mesh": MESH, "remat": "full"}, 1e-5),
        ({"mesh": MESH, "accumulate": 2}, 1e-5),
        ({"mesh": MESH, "precision": "bfloat16"}, 1e-2),
    ],
    ids=["fsdp", "model", "remat", "micro-batches", "bfloat16"],
)
def test_rows_combine_with_other_options(options, atol, way, monkeypatch):
    monkeypatch.setattr(weight_sharding, "_MIN_SIZE_WORTH_GATHERING", 0)
    create, images = make_network("wide", batch_size=4)
    expected, _ = train_on_one_device(create, images)
    model, _, compiled, _ = train(way, create, images, **options)
    assert_same_state(model, expected, atol)
    assert_split(model, "seq")
    assert any(x.kind == "collective-permute" for x in collectives(compiled))


@pytest.mark.slow
@pytest.mark.parametrize("way", ["trainer", "jit"])
@pytest.mark.parametrize("method", ["int8", "admm"])
def test_workers_shard_their_rows(method, way):
    create, images = make_network("uneven")
    optimizer = optax.chain(mean_gradients("data", int8()), SGD)
    if method == "admm":
        optimizer = consensus_admm(SGD, "data", rho=0.5, every=2)

    def train_workers(mesh):
        if way == "trainer":
            trainer = make_trainer(create, images, optimizer, mesh=mesh)
            for _ in range(4):
                trainer.step(images)
            return trainer.model, trainer.lower().compile()
        step = make_jit(mesh=mesh, workers="data")
        state = step.init(lambda: with_optimizer(create(), optimizer), images)
        for _ in range(4):
            step(*state, images)
        return step.consensus(state)[0], step.lower(*state, images).compile()

    expected, unsharded = train_workers({"data": 2})
    found, compiled = train_workers(MESH)
    # A gradient that differs by rounding may get the next value of int8.
    assert_same_state(found, expected, atol=1e-5 if method == "admm" else 2e-3)
    assert 4 * program_flops(compiled) < 1.2 * program_flops(unsharded)


@pytest.mark.slow
@pytest.mark.parametrize("hardware", ["v5e", "h100"])
def test_rows_with_the_defaults_of_accelerators(hardware):
    create, images = make_network("fused attention")
    _, expected = train_on_one_device(create, images)
    with as_accelerators(hardware):
        trainer = make_trainer(create, images, mesh=MESH)
        losses = [trainer.step(images)["loss"] for _ in range(2)]
    np.testing.assert_allclose(losses, expected, rtol=1e-4)


@pytest.mark.slow
def test_a_run_resumes_on_another_mesh(tmp_path):
    create, images = make_network("wide")
    expected, _ = train_on_one_device(create, images, num_steps=3)
    for num_steps, mesh in enumerate(({"data": 2}, MESH, {"fsdp": 2, "model": 2}), start=1):
        trainer = make_trainer(create, images, mesh=mesh)
        trainer.fit([images], tmp_path, num_steps, plot=False)
    assert_same_state(trainer.model, expected)


@pytest.mark.slow
def test_a_run_with_workers_and_without_sharded_rows_keeps_its_mesh(tmp_path):
    create, _ = make_network("periodic")
    images = np.ones((2, 1024, 512, 3), np.float32)
    optimizer = optax.chain(mean_gradients("data", int8()), SGD)
    first = make_trainer(create, images, optimizer, mesh={"data": 2, "model": 4})
    first.fit([images], tmp_path, 1, plot=False)
    resumed = make_trainer(create, images, optimizer)
    assert resumed.mesh.shape["seq"] == 4
    resumed.fit([images], tmp_path, 2, plot=False)
    assert resumed.mesh.shape == first.mesh.shape


TWO_PROCESSES = """
import jax
jax.config.update("jax_num_cpu_devices", 2)
import jdml, numpy as np
from tests.step.positions import test_rows as rows

me = jdml.initialize().process_id
create, images = rows.make_network("uneven")
with jax.default_device(jax.local_devices()[0]):
    _, expected = rows.train_on_one_device(create, images)
for way in ("trainer", "jit"):
    # A process has its own example, whose rows it shards, or it has some rows of both.
    for mesh in ({"data": 2, "seq": 2}, {"seq": 4}):
        _, losses, _, _ = rows.train(way, create, images[me : me + 1], mesh=mesh)
        np.testing.assert_allclose(losses, expected, rtol=1e-5)
print("the losses agree")
"""


@pytest.mark.slow
def test_two_processes_shard_the_rows(tmp_path):
    script = tmp_path / "rows.py"
    script.write_text(TWO_PROCESSES)
    assert launch(script, tmp_path).count("the losses agree") == 2


@pytest.mark.parametrize(("batch_size", "sizes"), [(1, {"seq": 8}), (2, MESH), (8, {"data": 8})])
def test_the_planner_shards_rows_only_if_the_batch_leaves_devices_over(batch_size, sizes):
    create, _ = make_network("wide")
    images = jax.ShapeDtypeStruct((batch_size, 256, 256, 3), "float32")
    mesh = make_trainer(create, images).mesh
    assert {axis: size for axis, size in mesh.shape.items() if size > 1} == sizes


def test_the_dim_that_divides_best_is_sharded():
    create, _ = make_network("groups")
    trainer = make_trainer(create, np.zeros((1, 9, 64, 3), np.float32), mesh={"seq": 8})
    assert "splits dim 2 of the batch's float32[1, 9, 64, 3], 8 positions" in str(trainer.explain())


@pytest.mark.slow
def test_a_signal_with_attention_shards_its_rows_without_fusion():
    def attend(layers, x):
        return x + layers[0](x)

    def make_layers(rngs):
        return [nnx.MultiHeadAttention(4, WIDTH, decode=False, rngs=rngs)]

    def create():
        return Network(1, make_layers, attend)

    signals = np.random.default_rng(0).standard_normal((2, 64, 3), np.float32)
    _, expected = train_on_one_device(create, signals)
    _, losses, _, _ = train("trainer", create, signals, mesh=MESH, fuse_attention=False)
    np.testing.assert_allclose(losses, expected, rtol=1e-5)


def test_too_few_rows_are_refused():
    create, _ = make_network("groups")
    with pytest.raises(ValueError, match=r"no dim of at least 8 besides its features\. Give these"):
        make_trainer(create, np.zeros((1, 6, 6, 3), np.float32), mesh={"seq": 8})
