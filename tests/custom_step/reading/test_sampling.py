"""Steps that only read the model give one device's result, on a copy that is laid out for them."""

import contextlib
import dataclasses
import gc
import logging
import weakref
from pathlib import Path

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import jdml
from jdml.compiler.gradient_passes.auto_sharding.traffic import total_bytes
from jdml.custom_step.reading import copy, planning
from jdml.rewrite import mixed_precision
from jdml.runtime.warning_categories import PerformanceWarning
from jdml.sharding import collectives
from tests.custom_step.reading.samplers import (
    LENGTH,
    LLAMA,
    NEW,
    PROMPTS,
    SAMPLERS,
    Decoder,
    diffusion,
    llama,
    nnx_decoder,
    shard,
)
from tests.support.two_processes import launch

pytestmark = pytest.mark.slow


@pytest.fixture
def mesh():
    return jdml.make_mesh({"data": 1, "fsdp": 4, "model": 1}, devices=jax.devices()[:4])


@pytest.fixture
def use_model_axis(monkeypatch):
    """Leaves the planner only tensor parallelism, which does not pay for such small models."""

    def use(size):
        meshes = [{"data": 4 // size, "model": size}]
        monkeypatch.setattr(planning, "list_reading_meshes", lambda current: meshes)

    return use


@pytest.fixture
def copies(monkeypatch):
    """Weak references to the first array of each copy that is made."""
    made = []
    call = copy.CopyProgram.__call__

    def record(program, leaves):
        arrays = call(program, leaves)
        made.append(weakref.ref(arrays[0]))
        return arrays

    monkeypatch.setattr(copy.CopyProgram, "__call__", record)
    return made


@contextlib.contextmanager
def compiling_nothing(caplog):
    caplog.clear()
    with jax.log_compiles(), caplog.at_level(logging.WARNING):
        yield
    assert "Compiling" not in caplog.text


def list_arrays(model):
    return jax.tree.leaves(nnx.state(model, nnx.Param) if isinstance(model, nnx.Module) else model)


def decode(step, weights, num_tokens=NEW, prompts=PROMPTS):
    """Calls a step for the prompts, and then for each token."""
    token, cache = step(weights, prompts, LLAMA.empty_cache(len(prompts), LENGTH + NEW), 0)
    tokens = []
    for number in range(num_tokens):
        tokens.append(np.asarray(token))
        token, cache = step(weights, token, cache, LENGTH + number)
    return np.concatenate(tokens, axis=1), cache


@pytest.mark.parametrize("model_size", [4, 2, 1])
@pytest.mark.parametrize("make", SAMPLERS)
def test_a_sampler_gives_the_result_of_one_device(make, model_size, mesh, use_model_axis):
    use_model_axis(model_size)
    sampler = make()
    plain = nnx.jit if make is nnx_decoder else eqx.filter_jit
    reference, step = plain(sampler.sample), jdml.jit(sampler.sample)
    whole, model = sampler.create(), shard(sampler.create(), mesh)
    before = list_arrays(model)
    for _ in range(2):
        expected = reference(whole, sampler.batch)
        np.testing.assert_allclose(step(model, sampler.batch), expected, atol=1e-4)
    assert step.mesh.shape["model"] == model_size
    assert all(new is old for new, old in zip(list_arrays(model), before, strict=True))


@pytest.mark.parametrize("make", SAMPLERS[:6])
def test_no_weight_is_cast_or_sent_in_the_loop(make, mesh):
    sampler = make()
    model = shard(sampler.create(), mesh)
    step = jdml.jit(sampler.sample, precision="bfloat16")
    compiled = step.lower(model, sampler.batch).compile()
    assert total_bytes(collectives(compiled, step.mesh)) < 1000
    whole_bytes = sum(weight.nbytes for weight in list_arrays(model) if eqx.is_array(weight))
    assert 0 < step.explain().memory.by_kind["copy of the weights"] < 0.75 * whole_bytes
    assert np.isfinite(compiled(model, sampler.batch)).all()


def test_precision_rounds_as_without_a_copy(mesh):
    def logits(weights, tokens):
        def layer(x, _):
            x = jnp.tanh(x @ weights["kernel"] + weights["bias"])
            return x, x @ weights["table"].T

        return jax.lax.scan(layer, weights["table"][tokens], length=5)[1]

    generator = np.random.default_rng(0)
    shapes = {"table": (64, 16), "kernel": (16, 16), "bias": (16,)}
    weights = {name: generator.normal(size=x).astype("f4") / 4 for name, x in shapes.items()}
    options = {"xla_allow_excess_precision": False}
    expected = jax.jit(mixed_precision(logits), compiler_options=options)(weights, PROMPTS)
    step = jdml.jit(logits, precision="bfloat16", compiler_options=options)
    sharded = shard(weights, mesh)
    np.testing.assert_allclose(step(sharded, PROMPTS), expected, atol=1e-6)
    # This setting leaves the matmuls in float32, so the step cannot use its copy.
    with jax.default_matmul_precision("highest"):
        np.testing.assert_allclose(step(sharded, PROMPTS), logits(weights, PROMPTS), atol=1e-5)


@pytest.mark.parametrize("num_prompts", [8, 1])
def test_a_step_for_each_token_copies_the_weights_once(
    num_prompts, mesh, use_model_axis, copies, caplog
):
    use_model_axis(2)
    prompts = PROMPTS[:num_prompts]
    whole = llama().create()
    expected, _ = decode(jax.jit(LLAMA.next_token), whole, prompts=prompts)
    step = jdml.jit(LLAMA.next_token, donate_argnums=2)
    weights = shard(whole, mesh)
    decode(step, weights, prompts=prompts)
    copies.clear()
    with compiling_nothing(caplog):
        tokens, (keys, _) = decode(step, weights, prompts=prompts)
    np.testing.assert_array_equal(tokens, expected)
    assert keys.sharding.spec[3] == "model"
    assert not copies

    changed = shard(whole | {"head": -whole["head"]}, mesh)
    expected, _ = decode(jax.jit(LLAMA.next_token), jax.device_get(changed), prompts=prompts)
    np.testing.assert_array_equal(decode(step, changed, prompts=prompts)[0], expected)
    (made,) = copies
    assert made() is not None
    del changed
    gc.collect()
    assert made() is None


def test_a_donated_weight_is_not_read_from_its_copy(mesh):
    weights = shard(llama().create(), mesh)
    step = jdml.jit(LLAMA.next_token, donate_argnums=2)
    decode(step, weights, 3)
    weights["head"].delete()
    with pytest.raises((RuntimeError, ValueError), match=r"deleted|donated"):
        decode(step, weights, 1)


def test_weights_on_the_host_may_change_in_place():
    weights = jax.tree.map(np.array, llama().create())
    step = jdml.jit(LLAMA.next_token, {"fsdp": 4}, donate_argnums=2, precision="bfloat16")
    assert decode(step, weights, 2)[0].any()
    weights["head"][...] = 0
    assert not decode(step, weights, 2)[0].any()


def create_training_state():
    model = Decoder()
    return model, nnx.Optimizer(model, optax.sgd(0.1, momentum=0.9), wrt=nnx.Param)


def language_loss(model, tokens):
    logits = model(tokens[:, :-1])
    return optax.softmax_cross_entropy_with_integer_labels(logits, tokens[:, 1:]).mean()


def train_step(model, optimizer, tokens):
    optimizer.update(model, jdml.grad(language_loss)(model, tokens))


@pytest.mark.parametrize("options", [{}, {"mesh": {"model": 2}}, {"mesh": {"model": 4}}])
def test_training_neither_moves_nor_compiles_after_sampling(options, use_model_axis, caplog):
    use_model_axis(2)
    sample = nnx_decoder().sample
    steps = jdml.jit(train_step, {"fsdp": 4}, donate_argnums=(0, 1)), jdml.jit(sample, **options)
    state = steps[0].init(create_training_state, PROMPTS[:, :1].repeat(NEW, 1))
    shardings = jax.tree.map(lambda leaf: leaf.sharding, nnx.state(state))

    def alternate(train, sample, state):
        tokens = sample(state[0], PROMPTS)
        train(*state, tokens)
        return np.asarray(tokens)

    first = alternate(*steps, state)
    with compiling_nothing(caplog):
        second = alternate(*steps, state)
        steps[1](state[0], PROMPTS)
    assert jax.tree.map(lambda leaf: leaf.sharding, nnx.state(state)) == shardings
    plain = nnx.jit(train_step), nnx.jit(sample), create_training_state()
    np.testing.assert_array_equal([first, second], [alternate(*plain), alternate(*plain)])


def test_a_cache_inside_the_model_is_carried(mesh, use_model_axis, copies):
    use_model_axis(4)

    def sample(step, model):
        model.init_cache(len(PROMPTS))
        tokens = [PROMPTS[:, :1]]
        for _ in range(NEW):
            tokens.append(step(model, tokens[-1]))
        return np.concatenate(tokens, axis=1)

    model = shard(Decoder(), mesh)
    tokens = sample(jdml.jit(Decoder.next_token, donate_argnums=0), model)
    np.testing.assert_array_equal(tokens, sample(nnx.jit(Decoder.next_token), Decoder()))
    assert len(copies) == 1
    assert "model" in model.layers.attention.cached_key[...].sharding.spec
    assert model.rngs.sampling.count[...].sharding.mesh == mesh


def test_training_ignores_where_decoding_leaves_the_models_cache(use_model_axis, caplog):
    use_model_axis(2)
    train = jdml.jit(train_step, donate_argnums=(0, 1))
    next_token = jdml.jit(Decoder.next_token, donate_argnums=0)
    state = create_training_state()
    state[0].init_cache(len(PROMPTS))
    mesh = jdml.make_mesh({"data": 1, "fsdp": 4, "model": 1}, devices=jax.devices()[:4])
    shard(state[0], mesh)
    train(*state, PROMPTS)
    for _ in range(2):
        next_token(state[0], PROMPTS[:, :1])
    with compiling_nothing(caplog):
        train(*state, PROMPTS)
    assert train.mesh == mesh == state[0].embed.embedding[...].sharding.mesh
    assert next_token.mesh.shape["model"] == 2


@pytest.mark.parametrize("is_sharded", [False, True])
@pytest.mark.parametrize("num_steps", [1, 8])
def test_weights_in_refs_are_read_anew(num_steps, is_sharded, mesh):
    def sample(kernel, x):
        value = kernel[...]
        return jax.lax.fori_loop(0, num_steps, lambda _, x: x @ value, x)

    kernel = jax.new_ref(shard(jnp.eye(8), mesh) if is_sharded else jnp.eye(8))
    step = jdml.jit(sample, precision="bfloat16")
    for factor in (1, 1, 2):
        kernel[...] *= factor
        np.testing.assert_array_equal(step(kernel, np.ones((8, 8), "f4")), factor**num_steps)


@pytest.mark.parametrize("entry_point", ["jit", "trainer"])
def test_a_training_step_frees_a_kept_copy(entry_point, mesh, copies):
    def loss_fn(weights, x):
        return (x @ weights).mean()

    weights, x = jnp.ones((4, 4)), np.ones((8, 4), np.float32)
    step = jdml.Trainer(weights, loss_fn, optax.sgd(0.1), x).step
    if entry_point == "jit":
        gradient = jdml.jit(lambda weights, x: jdml.grad(loss_fn)(weights, x))
        step = lambda x: gradient(weights, x)  # noqa: E731
    step(x)
    model = shard(llama().create(), mesh)
    decode(jdml.jit(LLAMA.next_token, donate_argnums=2), model, 1)
    assert copies[-1]() is not None
    step(x)
    assert copies[-1]() is None


def test_an_evaluation_leaves_a_model_on_its_device():
    model = nnx.Linear(4, 4, rngs=nnx.Rngs(0))
    kernel = model.kernel.get_raw_value()
    step = jdml.jit(lambda model, x: model(x))
    for _ in range(3):
        assert len(step(model, np.ones((16, 4), np.float32)).devices()) == jax.device_count()
    assert model.kernel.get_raw_value() is kernel


def test_a_returned_state_keeps_its_layout(mesh, use_model_axis):
    use_model_axis(2)

    def sample(state, prompts):
        return state | {"calls": state["calls"] + 1}, llama().sample(state["weights"], prompts)

    weights = llama().create()
    state = shard({"weights": weights, "moments": weights, "calls": jnp.int32(0)}, mesh)
    new, tokens = jdml.jit(sample)(state, PROMPTS)
    np.testing.assert_array_equal(tokens, llama().sample(weights, PROMPTS))
    assert jax.tree.all(jax.tree.map(lambda a, b: a.sharding == b.sharding, new, state))


@pytest.mark.parametrize(("memory", "model_size"), [(4, 1), (1.2, 4)])
def test_a_copy_that_does_not_fit_is_sharded_further(memory, model_size, mesh, monkeypatch):
    meshes = [{"data": 4, "model": 1}, {"data": 1, "model": 4}]
    monkeypatch.setattr(planning, "list_reading_meshes", lambda current: meshes)
    model = dataclasses.replace(LLAMA, num_layers=8, width=128, hidden=512)
    weights = shard(jax.tree.map(lambda x: jnp.full(x.shape, 0.01), model.shapes()), mesh)
    size = sum(weight.nbytes for weight in jax.tree.leaves(weights))
    step = jdml.jit(lambda weights, x: model.generate(weights, x, NEW), memory=memory * size)
    step.lower(weights, PROMPTS)
    assert step.mesh.shape["model"] == model_size


@pytest.mark.parametrize("broken", ["planning", "copy", "step"])
def test_a_failure_leads_to_the_weights_in_place(broken, mesh, monkeypatch, capsys):
    def fail(*args, **kwargs):
        raise RuntimeError("unsupported")

    if broken == "planning":
        monkeypatch.setattr(planning, "separate_weight_work", fail)
    elif broken == "copy":
        monkeypatch.setattr(copy.CopyProgram, "lower", fail)
    else:
        monkeypatch.setattr(copy.WeightCopy, "select_prepared", fail)
    sampler = llama()
    tokens = jdml.jit(sampler.sample)(shard(sampler.create(), mesh), PROMPTS)
    np.testing.assert_array_equal(tokens, sampler.sample(sampler.create(), PROMPTS))
    assert "reads the weights in place" in capsys.readouterr().out


def test_a_step_runs_if_its_checkpoints_cannot_be_inlined(monkeypatch):
    def fail(jaxpr):
        raise RuntimeError("unsupported")

    monkeypatch.setattr("jdml.custom_step.arguments.forward_unchanged", fail)
    with pytest.warns(PerformanceWarning, match="runs as written: unsupported"):
        result = jdml.jit(jnp.matmul)(np.ones((8, 2), "f"), np.ones(2, "f"))
    np.testing.assert_array_equal(result, np.full(8, 2))


@pytest.mark.parametrize(
    "name", ["in_place_scans.update_stacks_in_place", "narrow_caches.narrow_caches"]
)
def test_a_sampler_runs_if_a_rewrite_of_its_cache_fails(name, mesh, monkeypatch):
    def fail(*args, **kwargs):
        raise RuntimeError("unsupported")

    sampler = llama()
    weights = shard(sampler.create(), mesh)
    options = {"precision": "bfloat16", "compiler_options": {"xla_allow_excess_precision": False}}
    expected = jdml.jit(sampler.sample, **options)(weights, PROMPTS)
    monkeypatch.setattr(f"jdml.compiler.loss_passes.{name}", fail)
    with pytest.warns(PerformanceWarning, match="runs as written: unsupported"):
        tokens = jdml.jit(sampler.sample, **options)(weights, PROMPTS)
    np.testing.assert_array_equal(tokens, expected)


def test_verify_and_the_search_for_nans_read_the_copy(mesh, use_model_axis):
    use_model_axis(2)
    sampler = diffusion()
    weights = shard(sampler.create(), mesh)
    step = jdml.jit(sampler.sample)
    assert step.verify(weights, sampler.batch)
    weights["out"] *= jnp.nan
    with jax.debug_nans(True), pytest.raises(FloatingPointError, match="argument weights/out"):
        step(weights, sampler.batch)


@pytest.mark.parametrize("axis_type", [jax.sharding.AxisType.Auto, jax.sharding.AxisType.Explicit])
def test_the_users_own_mesh_stays(axis_type, copies):
    mesh = jax.make_mesh((2, 2), ("fsdp", "tp"), (axis_type,) * 2, devices=jax.devices()[:4])
    sampler = llama()
    weights = shard(sampler.create(), mesh)
    step = jdml.jit(sampler.sample)
    with jax.set_mesh(mesh):
        tokens = step(weights, PROMPTS)
    np.testing.assert_array_equal(tokens, sampler.sample(sampler.create(), PROMPTS))
    assert step.mesh.axis_names == mesh.axis_names
    assert len(copies) == 1


def test_a_sampler_can_create_its_model(copies):
    sampler = nnx_decoder()
    step = jdml.jit(sampler.sample, precision="bfloat16")
    assert step(step.init(sampler.create, PROMPTS), PROMPTS).shape == (len(PROMPTS), NEW)
    assert len(copies) == 1


@pytest.mark.parametrize("options", [{"mesh": {"fsdp": 4}}, {"mesh": {"stage": 2, "data": 2}}])
def test_a_trainers_model_samples_and_predicts(options, caplog):
    def loss_fn(weights, tokens):
        def layer(x, kernel):
            return x + jnp.tanh(x @ kernel), None

        x = jax.lax.scan(layer, weights["table"][tokens], weights["layers"])[0]
        return (x**2).mean()

    def sample(weights, tokens):
        def extend(carry, position):
            def layer(x, stacked):
                kernel, row = stacked
                row = row.at[:, position].set(x @ kernel)
                return x + jnp.tanh(row.mean(1)), row

            x, cache = jax.lax.scan(layer, carry[0], (weights["layers"], carry[1]))
            return (x, cache), x

        start = weights["table"][tokens[:, 0]], jnp.zeros((2, len(tokens), NEW, 256))
        return jax.lax.scan(extend, start, jnp.arange(NEW))[1].swapaxes(0, 1)

    generator = np.random.default_rng(0)
    shapes = {"table": (64, 256), "layers": (2, 256, 256)}
    weights = {name: generator.normal(size=x).astype("f4") / 16 for name, x in shapes.items()}
    trainer = jdml.Trainer(weights, loss_fn, optax.sgd(0.1), PROMPTS, **options)
    step = jdml.jit(sample)
    for _ in range(2):
        trainer.step(PROMPTS)
        expected = jax.jit(sample)(jax.device_get(trainer.model), PROMPTS)
        np.testing.assert_allclose(step(trainer.model, PROMPTS), expected, atol=1e-5)
        np.testing.assert_allclose(trainer.predict(PROMPTS, sample), expected, atol=1e-5)
    with compiling_nothing(caplog):
        trainer.step(PROMPTS)
        step(trainer.model, PROMPTS)


@pytest.mark.never_sampled
def test_two_processes_sample_from_their_own_prompts(tmp_path):
    launch(Path(__file__).with_name("two_processes_program.py"), tmp_path)
