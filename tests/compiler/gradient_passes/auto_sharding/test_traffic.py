"""What steps of models without annotations send, read from their compiled programs."""

import functools
import re

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from jax.sharding import PartitionSpec as P

import jdml
from benchmarks.zoo import ZOO, Model
from benchmarks.zoo.measure import lower
from jdml import sharding
from jdml.aggregate import mean_gradients
from jdml.models import Transformer, TransformerConfig, training_loss
from jdml.sharding import bytes_per_axis, collectives, infer_fsdp, infer_specs, make_mesh, presets
from jdml.train import make_step
from tests.support.compiling import assert_no_full_rematerialization

TX = optax.chain(mean_gradients("data"), optax.sgd(0.1))


def floats(*shape):
    return jax.ShapeDtypeStruct(shape, jnp.float32)


def mesh_of(fsdp, model=1):
    return make_mesh({"data": 1, "fsdp": fsdp, "model": model})


def lowered(model, mesh, specs, **options):
    options = {"specs": specs, "batch_axes": ("fsdp",), "sample_dims": model.sample_dims} | options
    init_state, step = make_step(model.loss_fn, TX, mesh, **options)
    return step, step.lower(init_state.abstract(model.shapes), model.batch)


def compiled(model, mesh, specs, **options):
    step, program = lowered(model, mesh, specs, **options)
    program = program.compile()
    step.check_traffic(program)  # its warning would be an error
    return program


def sent(program, mesh):
    return sum(bytes_per_axis(collectives(program, mesh)).values())


def largest_dims(model, mesh):
    return sharding.specs(model.shapes, mesh, infer_fsdp(min_size=1024))


def fsdp_floor(params):
    """Two gathers and one reduction on 8 devices; on CPUs the reduction is an all-reduce."""
    return 4 * 7 / 8 * sum(4 * x.size for x in jax.tree.leaves(params))


def inferred(model, mesh):
    return infer_specs(*model[:3], mesh, sample_dims=model.sample_dims)


@pytest.mark.slow
@pytest.mark.parametrize(
    "name", ["tied_vocabulary", "recommender", "graph", "one_hot_experts", "ragged_experts"]
)
def test_fsdp_sends_about_its_floor_at_real_sizes(name):
    model, mesh = ZOO[name](large=True), mesh_of(8)
    program = compiled(model, mesh, inferred(model, mesh))
    table = sharding.explain_specs(
        *model[:3], mesh, compiled=program, sample_dims=model.sample_dims
    )
    assert 0.7 <= sent(program, mesh) / table.floor_bytes["fsdp"] <= 1.4
    assert not table.notes


@pytest.mark.slow
def test_without_the_pass_a_scanned_model_sends_activations_and_the_step_says_so():
    model, mesh = ZOO["joined_batches"](large=True), mesh_of(8)
    step, program = lowered(model, mesh, largest_dims(model, mesh), constrain_activations=False)
    program = program.compile()
    assert sent(program, mesh) > 10 * fsdp_floor(model.shapes)
    message = r"sends \d+\.\d+ GB in each step.*over fsdp at .*layers\.py:\d+.*Leave out constrain_"
    with pytest.warns(UserWarning, match=message):
        step.check_traffic(program)
    step.check_traffic(program)  # only once


def gathers(model, mesh, specs):
    return [x for x in collectives(compiled(model, mesh, specs), mesh) if x.kind == "all-gather"]


@pytest.mark.slow
@pytest.mark.parametrize("spec", [P("fsdp"), P()], ids=str)
def test_a_recurrent_cell_exchanges_nothing_in_its_loops(spec):
    def loss_fn(w, x, key):
        @jax.checkpoint
        def cell(carry, x):
            state = jnp.tanh(carry[0] @ w["kernel"] + w["bias"] + x)
            return (state, carry[1] + state.sum(0)), None

        def chunk(carry, xs):
            return jax.lax.scan(cell, carry, xs)

        # The second carry is a sum over the samples too, but does not start at zero.
        state, total = chunk((x[:, 0, 0], jnp.ones(16)), x[:, 0].swapaxes(0, 1))[0]
        state, _ = jax.lax.scan(chunk, (state, total), jnp.moveaxis(x, 0, 2))[0]
        return jnp.mean(state**2) + jnp.mean(total) / 100, {}

    normal = functools.partial(np.random.default_rng(0).standard_normal, dtype=np.float32)
    w, x = {"kernel": normal((16, 16)) / 4, "bias": normal(16)}, normal((32, 8, 8, 16))
    mesh, specs = mesh_of(8), {"kernel": spec, "bias": P()}
    init_state, step = make_step(loss_fn, TX, mesh, specs=specs, batch_axes=("fsdp",))
    state, metrics = step(init_state(w), x)
    assert {one.count for one in collectives(step.lower(state, x).compile(), mesh)} == {1}
    (loss, _), gradients = jax.jit(jax.value_and_grad(loss_fn, has_aux=True))(w, x, None)
    np.testing.assert_allclose(metrics["loss"], loss, atol=1e-5)
    for name, gradient in gradients.items():
        np.testing.assert_allclose(state.params[name], w[name] - 0.1 * gradient, atol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["gru", "one_hot_experts", "fourier", "recommender"])
def test_tensor_parallelism_sends_what_a_layout_by_hand_does(name):
    model, mesh = ZOO[name](large=True), mesh_of(2, 4)
    own, by_hand = (sent(lower(model, mesh, x).compile(), mesh) for x in ("jdml", "by-hand"))
    assert own <= 1.05 * by_hand


@pytest.mark.slow
def test_split_scales_of_a_conditioned_layer_do_not_shard_the_width():
    model, mesh = ZOO["dit"](large=True), mesh_of(2, 4)
    listed = gathers(model, mesh, model.specs_by_hand)
    # Sequence parallelism gathers the stream for the attention, the MLP and one end, in each pass.
    assert sum(x.whole_bytes for x in listed) // (4 * 128 * 256 * 1024) == 6


@pytest.mark.slow
@pytest.mark.parametrize("spec", [P("fsdp"), P(None, "fsdp"), P()], ids=str)
def test_a_table_stays_where_it_is_and_its_gradient_is_not_summed(spec, capfd):
    def loss_fn(w, ids, key):
        return jnp.mean(jnp.tanh(w["table"][ids] @ w["kernel"])), {}

    params = {"table": floats(2**20, 64), "kernel": floats(64, 64)}
    model = Model(loss_fn, params, jax.ShapeDtypeStruct((1024,), jnp.int32))
    mesh, options = make_mesh({"data": 2, "fsdp": 4}), {"batch_axes": ("data", "fsdp")}
    specs = {"table": spec, "kernel": P()}
    init_state, step = make_step(loss_fn, optax.sgd(0.1), mesh, None, specs, **options)
    program = step.lower(init_state.abstract(params), model.batch).compile()
    assert sent(program, mesh) < 4 * (4 * 1024 * 64)  # a few times the rows, and not 256 MiB
    assert_no_full_rematerialization(capfd.readouterr().err)


@pytest.mark.slow
def test_logits_stay_split_by_the_vocabulary_in_a_region_over_workers():
    def loss_fn(w, tokens, key):
        logits = jnp.tanh(w["table"][tokens] @ w["kernel"]) @ w["table"].T
        return optax.softmax_cross_entropy_with_integer_labels(logits, tokens).mean(), {}

    params = {"table": floats(32768, 64), "kernel": floats(64, 64)}
    model = Model(loss_fn, params, jax.ShapeDtypeStruct((32, 64), jnp.int32))
    mesh = make_mesh({"data": 2, "fsdp": 4})
    program = compiled(model, mesh, P("fsdp"), mapping="shard_map")
    assert bytes_per_axis(collectives(program, mesh))["fsdp",] < fsdp_floor(model.shapes) / 10


def test_a_batch_with_a_shared_leaf_is_constrained_like_two_arguments():
    mesh, model = mesh_of(8), wide_mlp(4096)

    def train_step(w, x, shift):
        return jax.grad(model.loss_fn, has_aux=True)(w, x + shift, None)[0]

    def num_constraints(function, *data):
        params, data = jax.tree.map(lambda x: np.zeros(x.shape, x.dtype), (model.shapes, data))
        step = sharding.jit_step(function, mesh, largest_dims(model, mesh))
        return step.lower(params, *data).as_text().count("sharding_constraint")

    data = model.batch, floats(1, 128)
    together = num_constraints(lambda w, batch: train_step(w, *batch), data)
    assert together == num_constraints(train_step, *data) > 0


@pytest.mark.slow
def test_a_step_names_the_work_that_devices_repeat(caplog):
    def loss_fn(w, x, key):
        return jnp.mean((jnp.tanh(x @ w["up"]) @ w["down"] @ w["head"]) ** 2), {}

    params = wide_mlp(64).shapes | {"head": floats(128, 1021)}
    model, mesh = Model(loss_fn, params, floats(16384, 128)), mesh_of(2, 4)
    compiled(model, mesh, {"up": P(None, "model"), "down": P("model"), "head": P()})
    assert re.search(r"2\.\d times its share.*1021.*test_traffic\.py:\d+.*along model", caplog.text)


def wide_mlp(samples, constrain=lambda x: x):
    def loss_fn(w, x, key):
        return jnp.mean((constrain(jnp.tanh(x @ w["up"])) @ w["down"]) ** 2), {}

    params = {"up": floats(128, 512), "down": floats(512, 128)}
    return Model(loss_fn, params, floats(samples, 128))


@pytest.mark.slow
def test_a_small_batch_still_goes_to_the_weights():
    model, mesh = wide_mlp(8), mesh_of(8)
    specs = largest_dims(model, mesh)
    program = compiled(model, mesh, specs)
    assert sent(program, mesh) <= sent(
        compiled(model, mesh, specs, constrain_activations=False), mesh
    )
    assert sent(program, mesh) < fsdp_floor(model.shapes) / 10


def test_a_small_step_without_batch_axes_is_reported_and_is_explained_only_by_its_specs(caplog):
    model, mesh = wide_mlp(8), mesh_of(8)
    specs = largest_dims(model, mesh)
    compiled(model, mesh, specs)
    assert not caplog.text
    program = compiled(model, mesh, specs, batch_axes=())
    assert "shards weights, but not the batch" in caplog.text
    assert sharding.explain_specs(*model[:3], mesh, specs, compiled=program).step_bytes
    with pytest.raises(ValueError, match=r"has up as .*'fsdp'.*would show"):
        sharding.explain_specs(*model[:3], mesh, specs | {"up": P()}, compiled=program)


@pytest.mark.parametrize("kind", ["make_step", "jit_step"])
def test_the_models_own_constraint_stays_and_the_first_call_warns_without_compiling_twice(kind):
    mesh = mesh_of(8)
    whole = jax.NamedSharding(mesh, P())
    model = wide_mlp(4096, lambda x: jax.lax.with_sharding_constraint(x, whole))
    params, batch = jax.tree.map(lambda x: jnp.zeros(x.shape), model[1:3])
    specs = largest_dims(model, mesh)
    if kind == "make_step":
        init_state, step = make_step(model.loss_fn, TX, mesh, specs=specs, batch_axes=("fsdp",))
        state = init_state(params)
    else:
        gradient = jax.grad(model.loss_fn, has_aux=True)
        step = sharding.jit_step(lambda w, x: gradient(w, x, None), mesh, specs)
        state, batch = sharding.shard((params, batch), mesh, (specs, P("fsdp")))
    compilations = []

    def listen(event, seconds, **details):
        if event.endswith("backend_compile_duration"):
            compilations.append(details["fun_name"])

    jax.monitoring.register_event_duration_secs_listener(listen)
    try:
        with pytest.warns(UserWarning, match=r"test_traffic\.py:\d+.*model's own constraints"):
            state, _ = jax.block_until_ready(step(state, batch))
        jax.block_until_ready(step(state, batch))
    finally:
        jax.monitoring.unregister_event_duration_listener(listen)
    assert len([name for name in compilations if "step" in name or "lambda" in name]) == 1


@pytest.mark.slow
def test_inferred_specs_divide_the_work_and_send_what_megatrons_do():
    model, mesh = ZOO["tied_vocabulary"](samples=256), mesh_of(2, 4)
    specs = infer_specs(*model[:3], mesh, min_size=1024)
    program = compiled(model, mesh, specs)
    table = sharding.explain_specs(*model[:3], mesh, compiled=program, min_size=1024)
    # One sum for the look-up, the attention and the MLP, and three for their gradients and the
    # head's. XLA's CPU compiler sums the five gradients of query, key, value, gate and up apart.
    activation = 2 * 3 / 4 * 4 * 128 * 32 * 128
    assert table.floor_bytes["model"] == pytest.approx(6 * activation, rel=0.02)
    # It has no reduce-scatter either, so six all-gathers of half an all-reduce each come on top.
    assert table.sent_bytes["model"] == pytest.approx(12 * activation, rel=0.02)
    assert table.sent_bytes["fsdp"] <= 1.2 * table.floor_bytes["fsdp"]
    gradient = jax.jit(jax.grad(functools.partial(model.loss_fn, key=None), has_aux=True))
    alone = gradient.lower(model.shapes, model.batch).cost_analysis()["flops"]
    assert program.cost_analysis()["flops"] < 1.15 * alone / 8


@pytest.mark.slow
def test_a_model_and_its_optimizer_are_created_in_shards_and_jit_step_gathers_weights():
    model, mesh = ZOO["vit"](samples=256), mesh_of(8)
    tx = optax.adam(0.1)

    def create():
        params = jax.tree.map(lambda x: jnp.zeros(x.shape), model.shapes)
        return params, tx.init(params)

    def train_step(params, opt_state, batch):
        gradients, _ = jax.grad(model.loss_fn, has_aux=True)(params, batch, None)
        updates, opt_state = tx.update(gradients, opt_state)
        return optax.apply_updates(params, updates), opt_state

    params, opt_state = sharding.init(create, mesh, infer_specs(*model[:3], mesh, min_size=1024))
    assert opt_state[0].mu["layers"]["mlp"]["up"].addressable_shards[0].data.shape == (3, 128, 64)
    batch = jax.tree.map(lambda x: jnp.zeros(x.shape, x.dtype), model.batch)
    program = sharding.jit_step(train_step, mesh).lower(params, opt_state, batch).compile()
    assert sent(program, mesh) <= 1.2 * fsdp_floor(params)


@pytest.mark.slow
def test_the_annotated_decoder_gets_no_further_constraint(monkeypatch):
    mesh, rules = mesh_of(2, 4), presets.fsdp_tensor()
    config = TransformerConfig(
        vocab_size=64, embed_dim=32, num_kv_heads=4, num_layers=2, mlp_dim=64
    )
    with sharding.no_mesh():
        graphdef, params = nnx.split(nnx.eval_shape(lambda: Transformer(config, rngs=nnx.Rngs(0))))

    def loss_fn(params, tokens, key):
        return training_loss(nnx.merge(graphdef, params), tokens, tokens)

    model = Model(loss_fn, params, jax.ShapeDtypeStruct((8, 16), jnp.int32))
    monkeypatch.delattr(
        "jdml.compiler.drivers.activations.ConstraintInserter"
    )  # its use would raise
    text = lowered(model, mesh, sharding.specs(params, mesh, rules), rules=rules)[1].as_text()
    assert "sharding_constraint" in text


@pytest.mark.slow
def test_scales_that_are_reshaped_into_six_rows_stay_sharded_by_example(capfd):
    def loss_fn(w, batch, key):
        x, condition = batch
        scales = (condition @ w["kernel"] + w["bias"]).reshape(-1, 6, 256)

        def layer(x, own):
            parts = jnp.split(own["offsets"] + scales, 6, axis=1)
            return x + sum(parts[3:]) * jnp.tanh((x * sum(parts[:3])) @ own["kernel"]), None

        return jnp.mean(jax.lax.scan(layer, x, w["layers"])[0] ** 2), {}

    layers = {"offsets": floats(2, 1, 6, 256), "kernel": floats(2, 256, 256)}
    params = {"kernel": floats(256, 1536), "bias": floats(1536), "layers": layers}
    batch = floats(4, 64, 256), floats(4, 256)
    mesh = make_mesh({"fsdp": 4}, devices=jax.devices()[:4])
    specs = infer_specs(loss_fn, params, batch, mesh)
    init_state, step = make_step(loss_fn, optax.sgd(0.1), mesh, None, specs, batch_axes=("fsdp",))
    step.lower(init_state.abstract(params), batch).compile()
    assert_no_full_rematerialization(capfd.readouterr().err)


@pytest.mark.slow
@pytest.mark.parametrize("entry", ["Trainer", "jit"])
def test_a_confusion_matrix_is_counted_from_the_gathered_labels(entry):
    def loss_fn(w, batch):
        x, labels = batch
        logits = x @ w
        counts = jnp.zeros((500, 500), int).at[labels, logits.argmax(1)].add(1)
        return optax.softmax_cross_entropy_with_integer_labels(logits, labels).mean(), {"n": counts}

    def step(w, batch):
        gradient, metrics = jdml.grad(loss_fn, has_aux=True)(w, batch)
        return w - gradient, metrics

    random = np.random.default_rng(0)
    w = random.standard_normal((4, 500), "f")
    batch = random.standard_normal((32, 4), "f"), random.integers(0, 500, 32)
    mesh = make_mesh({"data": 8})
    if entry == "Trainer":
        trainer = jdml.Trainer(w, loss_fn, optax.sgd(1.0), batch, mesh=mesh)
        lowered, metrics = trainer.lower(), trainer.step(batch)
    else:
        jitted = jdml.jit(step, mesh)
        lowered, (_, metrics) = jitted.lower(w, batch), jitted(w, batch)
    np.testing.assert_array_equal(metrics["n"], loss_fn(w, batch)[1]["n"])
    assert sum(x.sent_bytes for x in collectives(lowered.compile(), mesh)) < 3 * w.nbytes


@pytest.mark.slow
def test_a_weight_on_fsdp_and_seq_changes_its_sharded_dim_without_being_replicated(capfd):
    def loss_fn(w, x, key):
        def layer(x, own):
            return x + jnp.tanh(x @ own["up"]) @ own["down"], None

        return jnp.mean(jax.lax.scan(layer, x, w)[0] ** 2), {}

    random = np.random.default_rng(0)
    params = {name: random.standard_normal((2, 256, 256), "f") / 16 for name in ("up", "down")}
    batch = random.standard_normal((4, 8, 256), "f")
    specs = dict.fromkeys(params, P(None, ("fsdp", "seq")))
    mesh = make_mesh({"fsdp": 4, "seq": 2})
    init_state, step = make_step(loss_fn, optax.sgd(1.0), mesh, None, specs, batch_axes=("fsdp",))
    state, _ = step(init_state(params, jax.random.key(0)), batch)
    assert_no_full_rematerialization(capfd.readouterr().err)
    gradients, _ = jax.jit(jax.grad(loss_fn, has_aux=True))(params, batch, None)
    for name, weight in params.items():
        np.testing.assert_allclose(state.params[name], weight - gradients[name], atol=1e-6)
