"""``seq`` shards frames, windows, points and edges, and padding changes no result."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from rich.console import Console

import jdml
from jdml.sharding import collectives
from jdml.sharding.programs.flops import program_flops
from tests.step.positions.losses import (
    CASES,
    MESH,
    WIDTH,
    assert_is_one_step,
    create,
    draw,
    make_step,
    mlp,
    points,
    train,
)
from tests.support.two_processes import launch


@pytest.mark.quick("windows-jit", "7 clouds of 61-trainer")
@pytest.mark.parametrize("way", ["trainer", "jit"])
@pytest.mark.parametrize("case", CASES)
def test_a_device_has_its_share_of_the_work_and_the_result_stays(case, way):
    loss_fn, batch, words = CASES[case]
    weights, compiled, report = train(way, loss_fn, batch, mesh=MESH)
    alone = assert_is_one_step(weights, loss_fn, batch)
    assert words in report
    assert 8 * program_flops(compiled) < 1.25 * program_flops(alone)  # at most 8/7 × 64/61
    if "up to" not in words:
        assert {x.kind for x in collectives(compiled)} <= {"all-reduce", "collective-permute"}


@pytest.mark.slow
@pytest.mark.parametrize("way", ["trainer", "jit"])
def test_the_batch_arrives_sharded(way):
    _, compiled, _ = train(way, points, draw(2, 64), mesh=MESH)
    specs = [sharding.spec for sharding in jax.tree.leaves(compiled.input_shardings)]
    assert any(spec[:2] == ("data", "seq") for spec in specs)


@pytest.mark.slow
@pytest.mark.parametrize("way", ["trainer", "jit"])
@pytest.mark.parametrize("axis", ["data", "fsdp"])
def test_a_batch_that_the_devices_do_not_divide_is_padded_without_a_warning(axis, way):
    batch = draw(15, 8)
    weights, compiled, _ = train(way, points, batch, mesh={axis: 8})
    alone = assert_is_one_step(weights, points, batch)
    assert 8 * program_flops(compiled) < 1.1 * program_flops(alone)


@pytest.mark.slow
@pytest.mark.parametrize("way", ["trainer", "jit"])
@pytest.mark.parametrize("case", ["windows", "15 frames", "253 edges"])
@pytest.mark.parametrize(
    ("options", "atol"),
    [
        ({"mesh": {"fsdp": 2, "seq": 4}}, 1e-5),
        ({"mesh": {"data": 2, "seq": 2, "model": 2}}, 1e-5),
        ({"mesh": MESH, "remat": "full"}, 1e-5),
        ({"mesh": {"seq": 4}, "accumulate": 2}, 1e-5),
        ({"mesh": MESH, "precision": "bfloat16"}, 2e-2),
    ],
    ids=["fsdp", "model", "remat", "micro-batches", "bfloat16"],
)
def test_positions_combine_with_other_options(options, atol, case, way):
    loss_fn, batch, _ = CASES[case]
    weights, _, _ = train(way, loss_fn, batch, **options)
    assert_is_one_step(weights, loss_fn, batch, atol)


@pytest.mark.quick("jit-mesh0-shape0")
@pytest.mark.parametrize(
    ("mesh", "shape"),
    [({"data": 8}, (6, 3)), (MESH, (2, 6)), (MESH, (6, 10)), ({"seq": 8}, (1, 12))],
)
@pytest.mark.parametrize("way", ["jit", "jit without a loss", "trainer", "predict"])
def test_results_for_each_example_and_position_may_be_uneven(way, mesh, shape):
    def describe(weights, x):
        y = mlp(weights, x)
        return {"all": y, "flat": y.reshape(-1, WIDTH), "by position": y.mean((0, 2))}

    def loss_fn(weights, x):
        return jnp.mean(mlp(weights, x) ** 2), describe(weights, x)

    batch = draw(*shape)
    options = {"mesh": mesh, "console": Console(quiet=True)}
    if way == "jit":
        _, found = jdml.jit(jdml.grad(loss_fn, has_aux=True), **options)(create(), batch)
    elif way == "jit without a loss":
        found = jdml.jit(describe, **options)(create(), batch)
    else:
        trainer = jdml.Trainer(create, loss_fn, optax.sgd(1.0), batch, **options)
        found = trainer.step(batch) if way == "trainer" else {"all": trainer.predict(batch, mlp)}
    expected = describe(create(), batch)
    for name in expected.keys() & found.keys() | {"all"}:
        np.testing.assert_allclose(found[name], expected[name], atol=1e-5)


@pytest.mark.parametrize(
    ("shape", "sizes"),
    [((1, 2**16), {"seq": 8}), ((2, 2**16), MESH), ((8, 2**16), {"data": 8})],
)
def test_the_planner_shards_points_only_if_the_batch_leaves_devices_over(shape, sizes):
    clouds = jax.ShapeDtypeStruct((*shape, WIDTH), "float32")
    mesh = jdml.Trainer(create, points, optax.sgd(1.0), clouds, console=Console(quiet=True)).mesh
    assert {axis: size for axis, size in mesh.shape.items() if size > 1} == sizes


@pytest.mark.slow
@pytest.mark.parametrize("way", ["trainer", "jit"])
def test_a_later_batch_may_have_fewer_positions_than_devices(way):
    first, short = draw(2, 32), draw(2, 1)
    options = {"mesh": MESH, "console": Console(quiet=True)}
    if way == "trainer":
        trainer = jdml.Trainer(create, points, optax.sgd(1.0), first, **options)
        trainer.step(short)
        weights = trainer.model
    else:
        step = jdml.jit(make_step(points, jdml.grad), **options)
        step(create(), first)
        weights = step(create(), short)
    assert_is_one_step(weights, points, short, atol=1e-4)


TWO_PROCESSES = """
import jax
jax.config.update("jax_num_cpu_devices", 2)
import jdml
from tests.step.positions import losses as tests

me = jdml.initialize().process_id
for case in ("windows", "61 points", "edges"):
    loss_fn, batch, _ = tests.CASES[case]
    own = jax.tree.map(lambda x: x[me : me + 1], batch)
    for way in ("trainer", "jit"):
        # A process has its own example, whose positions it shards, or some positions of both.
        for mesh in ({"data": 2, "seq": 2}, {"seq": 4}):
            weights, _, _ = tests.train(way, loss_fn, own, mesh=mesh)
            with jax.default_device(jax.local_devices()[0]):
                tests.assert_is_one_step(weights, loss_fn, batch)
print("the weights agree")
"""


@pytest.mark.slow
def test_two_processes_shard_the_positions(tmp_path):
    script = tmp_path / "positions.py"
    script.write_text(TWO_PROCESSES)
    assert launch(script, tmp_path).count("the weights agree") == 2
