"""``seq`` shards frames, windows, points and edges, and padding changes no result."""

import io

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from rich.console import Console

import jdml
from jdml.sharding import collectives, to_host
from jdml.sharding.programs.flops import program_flops
from tests.support.two_processes import launch

WIDTH = 16
MESH = {"data": 2, "seq": 4}


def create():
    up, down = np.random.default_rng(0).standard_normal((2, WIDTH, WIDTH), np.float32) / 4
    return {"up": up, "down": down}


def draw(*shape):
    return np.random.default_rng(1).standard_normal((*shape, WIDTH), np.float32)


def mlp(weights, x):
    return jnp.tanh(x @ weights["up"]) @ weights["down"]


def attend(weights, x):
    scores = jnp.einsum("btd,bsd->bts", x @ weights["up"], x)
    return x + jax.nn.softmax(scores / WIDTH) @ (x @ weights["down"])


def frames(weights, clips):
    x = attend(weights, clips.reshape(-1, *clips.shape[2:]))
    return jnp.mean(x.reshape(clips.shape).mean((1, 2)) ** 2)


def windows(weights, images):
    count, height, width, _ = images.shape
    x = jnp.roll(mlp(weights, images), (-2, -2), (1, 2))
    x = x.reshape(count, height // 4, 4, width // 4, 4, WIDTH).swapaxes(2, 3)
    x = attend(weights, x.reshape(-1, 16, WIDTH)).reshape(x.shape)
    x = jnp.roll(x.swapaxes(2, 3).reshape(images.shape), (2, 2), (1, 2))
    return jnp.mean((x - images) ** 2)


def points(weights, clouds):
    """A padded point of zeros would give NaN, and would change the maximum and the statistics."""
    x = mlp(weights, clouds / jnp.linalg.norm(clouds, axis=-1, keepdims=True)) - 9
    x = (x - x.mean((0, 1))) / x.std((0, 1)) + x.max(1, keepdims=True)
    return jnp.mean(mlp(weights, x / 9) ** 2)


def pooled(weights, images):
    x = nnx.avg_pool(mlp(weights, images), (2, 3), strides=(2, 3))
    return jnp.mean(mlp(weights, x) ** 2)


def edges(weights, graphs):
    def pass_messages(nodes, senders, receivers):
        return jax.ops.segment_sum(mlp(weights, nodes[senders]), receivers, len(nodes))

    return jnp.mean(jax.vmap(pass_messages)(*graphs) ** 2) / 100


def draw_graphs(count, num_edges):
    return draw(count, 6), *np.random.default_rng(2).integers(6, size=(2, count, num_edges))


# The loss, a batch, and what `seq` shards.
CASES = {
    "frames": (frames, draw(2, 8, 32), "dim 1 of the batch's float32[2, 8, 32, 16], 2 "),
    "windows": (windows, draw(2, 32, 8), "dim 1 of the batch's float32[2, 32, 8, 16], 8 "),
    "points": (points, draw(2, 64), "dim 1 of the batch's float32[2, 64, 16], 16 "),
    "edges": (edges, draw_graphs(2, 256), "dim 1 of the batch's int32[2, 256], 64 "),
    "61 points": (points, draw(2, 61), "float32[2, 61, 16], up to 16 "),
    "7 clouds of 61": (points, draw(7, 61), "float32[7, 61, 16], up to 16 "),
    "15 frames": (frames, draw(2, 15, 7), "float32[2, 15, 7, 16], up to 4 "),
    "pooled rows": (pooled, draw(2, 32, 7), "dim 1 of the batch's float32[2, 32, 7, 16], 8 "),
    "45 pooled rows": (pooled, draw(2, 45, 7), "float32[2, 45, 7, 16], up to 12 "),
    "253 edges": (edges, draw_graphs(2, 253), "int32[2, 253], up to 64 "),
}


def make_step(loss_fn, grad):
    return lambda weights, batch: jax.tree.map(jnp.subtract, weights, grad(loss_fn)(weights, batch))


def train(way, loss_fn, batch, **options):
    """Returns the weights after a step, the compiled step, and the report."""
    options["console"] = Console(file=io.StringIO(), width=400)
    if way == "trainer":
        trainer = jdml.Trainer(create, loss_fn, optax.sgd(1.0), batch, **options)
        trainer.step(batch)
        return to_host(trainer.model), trainer.lower().compile(), str(trainer.explain())
    step = jdml.jit(make_step(loss_fn, jdml.grad), **options)
    weights = to_host(step(create(), batch))
    return weights, step.lower(create(), batch).compile(), str(step.explain(create(), batch))


def assert_is_one_step(weights, loss_fn, batch, atol=1e-5):
    """Returns the step that is compiled for one device."""
    alone = jax.jit(make_step(loss_fn, jax.grad)).lower(create(), batch).compile()
    for name, expected in alone(create(), batch).items():
        np.testing.assert_allclose(weights[name], expected, atol=atol, equal_nan=False)
    return alone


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
from tests.step.positions import test_any_dim as tests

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
