"""The planner uses the user's bandwidth, and names what would save time on it."""

import dataclasses
import functools
import io
import re

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from rich.console import Console

import jdml
from jdml.compiler import options as plan_options
from jdml.compiler.planning import mesh_search, network
from jdml.plan import parse_topology, topology_of
from jdml.runtime import plan_store
from jdml.runtime.warning_categories import NoEffectWarning

DEPTH, WIDTH = 32, 128
SGD = optax.sgd(0.1)


@pytest.fixture
def two_nodes(monkeypatch):
    """Plans for the eight CPUs as for two nodes of four chips, slow enough for small models."""
    h100s = parse_topology("h100:8")
    chip = dataclasses.replace(h100s.chip, group=4, flops=1e10, memory_bandwidth=1e11)

    def topology_of(devices, memory):
        return dataclasses.replace(h100s, chip=chip, shape=(len(devices),))

    monkeypatch.setattr(plan_options, "topology_of", topology_of)
    monkeypatch.setattr(network, "find_chip", lambda kind: chip)


@pytest.fixture
def searches(monkeypatch):
    """The best prediction of each search for a mesh with unscaled estimates."""
    found, run = [], mesh_search._MeshSearch.run

    def record(search):
        result = run(search)
        if search._costs.activation_scale == 1:
            found.append(result.best)
        return result

    monkeypatch.setattr(mesh_search._MeshSearch, "run", record)
    return found


def create():
    return 0.02 * jax.random.normal(jax.random.key(0), (DEPTH, WIDTH, WIDTH))


def loss_fn(weights, x):
    y, _ = jax.lax.scan(lambda x, weight: (x + jnp.tanh(x @ weight), None), x, weights)
    return jnp.mean(y**2)


def make_batch(size):
    return np.random.default_rng(0).normal(size=(size, WIDTH)).astype(np.float32)


class InTrainer:
    def __init__(self, batch, optimizer=SGD, **options):
        self.output = io.StringIO()
        console = Console(file=self.output, width=1000)
        self.trainer = jdml.Trainer(create, loss_fn, optimizer, batch, console=console, **options)
        self.batch, self.mesh = batch, self.trainer.mesh

    def step(self):
        return self.trainer.step(self.batch)["loss"]


class InJit:
    def __init__(self, batch, optimizer=SGD, **options):
        def train_step(weights, opt_state, batch):
            loss, grads = jdml.value_and_grad(loss_fn)(weights, batch)
            updates, opt_state = optimizer.update(grads, opt_state, weights)
            return optax.apply_updates(weights, updates), opt_state, loss

        self.output = io.StringIO()
        console = Console(file=self.output, width=1000)
        self._step = jdml.jit(train_step, donate_argnums=(0, 1), console=console, **options)
        self._create = lambda: (create(), optimizer.init(create()))
        self.batch = batch
        self.mesh = self._step.abstract_state(self._create, batch)[0].sharding.mesh

    def step(self):
        return self._step(*self._step.init(self._create, self.batch), self.batch)[2].mean()


each_entry_point = pytest.mark.parametrize("entry_point", [InTrainer, InJit])


def find_advice(run):
    return [line for line in run.output.getvalue().splitlines() if "would save" in line]


@pytest.mark.parametrize("value", [0, -1, "fast", True, float("nan"), 50e9])
def test_a_bad_bandwidth_is_refused(value):
    for call in (jdml.jit, functools.partial(parse_topology, "h100:16")):
        with pytest.raises(ValueError, match=r"bandwidth.*Gbit/s that one device can send"):
            call(bandwidth=value)


def test_a_topology_takes_gigabits_per_second():
    assert parse_topology("h100:16").bandwidth == 400
    assert parse_topology("2*v5e:4x4", bandwidth=8).chip.slow_bandwidth == 1e9
    for text, reason in {"h100:8": "one node", "gb200:72": "NVLink", "v5e:4x4": "slice"}.items():
        with pytest.warns(NoEffectWarning, match=reason):
            parse_topology(text, bandwidth=8)
    with pytest.warns(NoEffectWarning, match="CPUs"):
        topology_of(memory=1e9, num_slices=2, bandwidth=8)


@pytest.mark.slow
@each_entry_point
def test_a_bandwidth_without_effect_gets_a_warning(entry_point):
    with pytest.warns(NoEffectWarning, match="bandwidth= has no effect, because .* CPUs"):
        run = entry_point(make_batch(8), mesh={"data": 8}, bandwidth=1)
    assert "Gbit/s" not in run.output.getvalue()


@pytest.mark.slow
@each_entry_point
@pytest.mark.usefixtures("two_nodes")
def test_the_mesh_suits_the_network(entry_point):
    fast = entry_point(make_batch(512), memory=2e6)
    assert fast.mesh.shape["fsdp"] == 8
    assert "assumes 400 Gbit/s from each device to other nodes" in fast.output.getvalue()
    assert not find_advice(fast)
    slow = entry_point(make_batch(512), memory=2e6, bandwidth=0.01)
    assert slow.mesh.shape["fsdp"] == 4  # It stays within a node.
    assert "the plan is for 0.01 Gbit/s" in slow.output.getvalue()


@pytest.mark.slow
@each_entry_point
@pytest.mark.usefixtures("two_nodes")
def test_an_open_stage_axis_spans_a_slow_network(entry_point):
    batch = make_batch(512)
    mesh = dict.fromkeys(["data", "fsdp", "stage"], "auto")
    run = entry_point(batch, mesh=mesh, bandwidth=0.01)
    assert run.mesh.shape["stage"] > 1
    np.testing.assert_allclose(run.step(), loss_fn(create(), batch), rtol=1e-5)


@pytest.mark.slow
@pytest.mark.usefixtures("two_nodes")
def test_a_large_batch_keeps_its_pipeline(searches):
    small, large = (InTrainer(make_batch(n), bandwidth=0.01, memory=1.4e6) for n in (512, 2048))
    assert searches[1].seconds < 4 * searches[0].seconds
    assert searches[1].layout.micro_batches > 4 * large.mesh.shape["stage"]
    for run, best in zip((small, large), searches, strict=True):
        assert f"with {best.layout.micro_batches} micro-batches" in run.output.getvalue()
    # A shorter batch must not fall back to few and large micro-batches.
    planner = large.trainer._state.planner
    pipeline = planner.plan.stages.value
    shorter = pipeline.for_batch(planner.task.params, planner.task.model_state, make_batch(1600))
    assert 1600 / shorter.micro_batches <= 2048 / pipeline.micro_batches


@pytest.mark.slow
@pytest.mark.usefixtures("two_nodes")
def test_a_run_resumes_with_another_bandwidth(tmp_path):
    batch = make_batch(512)
    InTrainer(batch).trainer.fit([batch], tmp_path, 1)
    resumed = InTrainer(batch, bandwidth=0.01).trainer
    resumed.fit([batch], tmp_path, 2)
    expected = create()
    for _ in range(2):
        expected -= 0.1 * jax.grad(loss_fn)(expected, batch)
    np.testing.assert_allclose(resumed.model, expected, atol=1e-6)  # rounding in float32


@pytest.mark.slow
@pytest.mark.usefixtures("two_nodes")
def test_a_plan_is_stored_for_its_bandwidth(searches, tmp_path, monkeypatch):
    monkeypatch.setattr(plan_store, "_get_folder", lambda: str(tmp_path))
    batch = make_batch(512)
    InJit(batch, memory=2e6)
    first = InJit(batch, memory=2e6, bandwidth=0.01)
    assert first.mesh.shape["fsdp"] == 4
    searches.clear()
    restarted = InJit(batch, memory=2e6, bandwidth=0.01)
    assert not searches
    assert find_advice(restarted) == find_advice(first) != []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("entry_point", "mesh", "bandwidth", "remedy"),
    [
        (InJit, {"data": 8}, 0.1, "gradients in int8"),
        (InTrainer, {"data": 8}, 0.1, "gradients in int8"),
        (InTrainer, {"fsdp": 8}, 0.1, "FSDP in int8"),
        (InJit, {"fsdp": 8}, 0.1, "FSDP in int8"),
        (InJit, {"fsdp": 8}, 0.01, "a pipeline"),
        (InJit, {"data": 8}, 0.28, "local SGD"),
        (InTrainer, {"data": 8}, 0.28, "local SGD"),
    ],
)
@pytest.mark.usefixtures("two_nodes")
def test_the_advice_can_be_pasted(entry_point, mesh, bandwidth, remedy):
    batch = make_batch(512)
    (line,) = find_advice(entry_point(batch, mesh=mesh, bandwidth=bandwidth))
    assert remedy in line
    if remedy == "gradients in int8":  # Four workers in a node would send more than an exact sum.
        assert "mesh={'data': 2, 'fsdp': 4}" in line
    arguments = re.sub(r"create the state .* the optimizer ", "optimizer=", line)
    arguments = re.search(r"\w+=.*", arguments)[0]
    options = eval(f"dict({arguments})", {"jdml": jdml, "optax": optax, "optimizer": SGD})
    advised = entry_point(batch, bandwidth=bandwidth, **{"mesh": mesh} | options)
    assert not find_advice(advised)
    # Weights in int8 change the loss by a fraction of a percent.
    np.testing.assert_allclose(advised.step(), loss_fn(create(), batch), rtol=1e-2)
