"""Calls of a custom step: placement, donation, other shapes, annotations, memory and errors."""

import collections
import logging
import re

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from jax.sharding import PartitionSpec as P

import jdml
from jdml.aggregate import consensus_admm, mean_gradients
from jdml.communicate import error_feedback
from jdml.communicate.codecs import int8
from jdml.sharding import Rules
from jdml.sharding.programs.memory import peak_bytes
from tests.custom_step.programs import (
    BATCH,
    SGD,
    WIDTH,
    actor_critic,
    arrays_of,
    assert_close,
    gan,
    initializer,
    layers,
    mlp,
    nnx_decoder,
    normal,
    regression,
    run,
    run_on_one_device,
    run_with_jdml,
)

X = normal(BATCH, WIDTH)


def descend(loss_fn, grad=jdml.grad):
    return lambda w, x: jax.tree.map(lambda w, g: w - 0.1 * g, w, grad(loss_fn)(w, x))


@pytest.mark.slow
def test_the_step_is_compiled_once_and_donates_aliased_state(caplog):
    program = gan(jdml.value_and_grad)  # Its average starts as the same arrays as its generator.
    step = jdml.jit(program.step, {"fsdp": 4}, donate_argnums=(0, 1, 2, 4))
    data = jax.device_put(program.data)
    with jax.log_compiles(), caplog.at_level(logging.WARNING):
        *state, _ = step(*program.create(), *data)
        assert_close(step(*state, *data), run_on_one_device(gan))
    assert caplog.text.count("Finished XLA compilation of jit(step)") == 2  # with the reference
    assert not data[1].is_deleted()
    with pytest.raises(ValueError, match=r"jdml\.jit: the array '.*' was deleted"):
        step(*state, *data)


@pytest.mark.slow
def test_evaluation_and_sampling_use_the_state_where_it_is():
    predict = jdml.jit(lambda w, x, name: {name: mlp(w, x)})
    predict(layers(WIDTH, WIDTH, 8), X, "y")  # before the weights are on a mesh
    step, (params, *_) = run_with_jdml(regression, mesh={"fsdp": 2, "model": 2})
    for x in (X, X[:5]):
        assert_close([predict(params, x, "y")["y"]], [mlp(jax.device_get(params), x)])
    sample = jdml.jit(lambda w, key: (w, mlp(w, jax.random.normal(key, X.shape))))
    snapshot = sample(params, jax.random.key(0))[0]
    assert predict.mesh == sample.mesh == step.mesh
    assert snapshot[0].sharding == params[0].sharding
    params[0].delete()
    assert not snapshot[0].is_deleted()


@pytest.mark.quick("accumulate")
@pytest.mark.parametrize(
    "options", [{"accumulate": 4}, {"codec": int8()}], ids=["accumulate", "codec"]
)
def test_a_short_last_batch_is_exact(options, capsys):
    step, (*state, _) = run_with_jdml(regression, mesh={"data": 2, "fsdp": 2}, **options)
    plain = regression(jax.value_and_grad)
    batch = jax.tree.map(lambda x: x[:7], plain.data[0])
    assert_close(step(*state, batch), jax.jit(plain.step)(*jax.device_get(state), batch))
    assert ("codec= is unused" in capsys.readouterr().out) == ("codec" in options)


@pytest.mark.slow
def test_a_frozen_teacher_is_sharded_and_moved_once():
    def step(w, teacher, x):
        target = mlp(teacher, x)
        return descend(lambda w, x: jnp.mean((mlp(w, x) - target) ** 2))(w, x)

    jitted, teacher = jdml.jit(step, {"fsdp": 4}), layers(WIDTH, 2 * WIDTH, 8)
    w = jitted(layers(WIDTH, 8), teacher, X)
    assert re.search(r"(?s)B over fsdp.*teacher/0 [^\n]*fsdp", str(jitted.explain()))
    with jax.transfer_guard_device_to_device("disallow_explicit"):
        result = jitted(w, teacher, X)
    assert_close(result, jax.jit(step)(jax.device_get(w), teacher, X))


@pytest.mark.slow
@pytest.mark.parametrize("way", ["mesh axes", "rules", "flax rules", "unknown"])
def test_linen_annotations_are_respected(way, capsys):
    names = ("data" if way == "mesh axes" else "embed", None, None)
    partition = nn.with_partitioning if way == "mesh axes" else nn.with_logical_partitioning
    layer = nn.DenseGeneral((4, 16), kernel_init=partition(initializer, names))
    create = lambda: layer.init(jax.random.key(0), X)  # noqa: E731
    loss_fn = lambda w, x: jnp.mean(layer.apply(w, x) ** 2)  # noqa: E731
    step = jdml.jit(
        descend(loss_fn), {"data": 4}, rules=Rules(embed="data") if way == "rules" else None
    )
    with nn.logical_axis_rules([("embed", "data")] if way == "flax rules" else []):
        result = step(step.init(create, X), X)
    assert_close([result], [jax.jit(descend(loss_fn, jax.grad))(create(), X)])
    rows = result["params"]["kernel"].value.addressable_data(0).shape[0]
    assert rows == (WIDTH if way == "unknown" else WIDTH // 4)
    assert ("the annotations name 'embed'" in capsys.readouterr().out) == (way == "unknown")


@pytest.mark.slow
@pytest.mark.parametrize("uses_init", [False, True])
@pytest.mark.parametrize("axis_type", ["Auto", "Explicit"])
def test_an_annotated_nnx_model_keeps_the_current_mesh(axis_type, uses_init):
    def create(**metadata):
        model = nnx.Linear(
            WIDTH, 8, kernel_init=initializer, kernel_metadata=metadata, rngs=nnx.Rngs(0)
        )
        return model, nnx.Optimizer(model, SGD, wrt=nnx.Param)

    def train_step(model, optimizer, x, grad=jdml.grad):
        optimizer.update(model, grad(lambda model: jnp.mean(model(x) ** 2))(model))

    expected, step = create(), jdml.jit(train_step)
    for _ in range(2):
        train_step(*expected, X, nnx.grad)
    annotated = lambda: create(out_sharding=("model", None))  # noqa: E731
    with jax.set_mesh(
        jax.make_mesh((2, 4), ("data", "model"), (jax.sharding.AxisType[axis_type],) * 2)
    ):
        state = step.init(annotated, X) if uses_init else annotated()
        for _ in range(2):
            step(*state, X)
        assert (2 * state[0].kernel[...]).sharding.spec[0] == "model"
    assert_close(state, expected)


@pytest.mark.slow
def test_placed_arrays_keep_their_layout():
    mesh, program = jdml.make_mesh({"data": 8}), regression(jdml.value_and_grad)
    params, opt_state = program.create()
    opt_state = jax.device_put(opt_state, jax.NamedSharding(mesh, P("data")))  # as in ZeRO-1
    results = run(jdml.jit(program.step), (params, opt_state), program.data)
    assert results[0][0].is_fully_replicated
    assert results[1][0].trace[0].sharding.spec == P("data")
    assert_close(results, run_on_one_device(regression))


def deep_loss(weights, x):
    for w in weights:
        x += jnp.tanh(jnp.sin(x @ w))
    return jnp.mean(x**2)


@pytest.mark.core
def test_the_step_is_made_to_fit(capsys):
    w, x = layers(*[32] * 7), normal(4096, 32)
    plain = jax.jit(descend(deep_loss, jax.grad))
    memory = peak_bytes(plain.lower(w, x).compile()) / 8
    step = jdml.jit(descend(deep_loss), {"data": 2}, memory=memory)
    assert peak_bytes(step.lower(*jax.eval_shape(lambda: (w, x))).compile()) <= memory
    assert "micro-batches are accumulated" in capsys.readouterr().out
    assert_close(step(w, x), plain(w, x))


@pytest.mark.slow
def test_the_memory_is_that_of_the_whole_step():
    def step(w, x):
        return descend(deep_loss)(w, x), jnp.outer(w[0].ravel(), w[1].ravel())  # 4 MB

    with pytest.raises(ValueError, match=r"jdml\.jit: .* needs 4\.\d+ MB .*donate_argnums=\(0,\)"):
        jdml.jit(step, {"data": 2}, memory=1e6)(layers(32, 32, 32), normal(2, 32))


@pytest.mark.slow
def test_a_large_state_gets_fsdp_without_being_allocated():
    step = jdml.jit(descend(deep_loss), memory=16e9, donate_argnums=0)
    create = lambda: [jnp.zeros((16384, 16384)) for _ in range(16)]  # noqa: E731
    state = step.abstract_state(create, jax.ShapeDtypeStruct((64, 16384), "float32"))
    assert np.prod(state[0].sharding.shard_shape(state[0].shape)) <= state[0].size / 4
    with pytest.raises(ValueError, match=r"the state takes 34\.36 GB"):
        jdml.jit(descend(deep_loss), {"data": 8}, memory=16e9).init(create, normal(8, 16384))


@pytest.mark.quick("seq")
@pytest.mark.parametrize("mesh", [{"data": 2}, {"seq": 2}], ids=["data", "seq"])
def test_attention_is_fused_in_training_and_evaluation(mesh):
    def loss_fn(w, x):
        q = (x @ w).reshape(2, 1024, 2, 8)
        return jnp.mean(jax.nn.dot_product_attention(q, q, q, is_causal=True) ** 2)

    arguments = normal(16, 16) / 4, normal(2, 1024, 16)
    for function, plain in ((descend(loss_fn), descend(loss_fn, jax.grad)), (loss_fn, loss_fn)):
        step = jdml.jit(function, mesh)
        assert_close([step(*arguments)], [jax.jit(plain)(*arguments)])
        assert not re.search(r"f32\[[\d,]*1024,1024\]", step.lower(*arguments).compile().as_text())


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"mesh": {"rows": 8}}, "jdml.jit: the mesh has the axis 'rows'"),
        ({"precision": "half"}, "expected 'bfloat16', 'float16'"),
        ({"codec": "int8"}, r"codec='int8'\): expected None or a codec such as \S+int8\(\)\.$"),
        ({"codec": int8}, r"int8\(\); call the factory"),
        ({"codec": error_feedback(int8())}, "Pass workers='data' instead"),
        ({"codec": int8(), "workers": "data"}, "Leave out codec="),
        ({"workers": "data"}, r"step\.init\(create, batch\)"),
        ({"sample_dims": {"x": 0}}, "sample_dims names 'x'"),
        ({"donate_argnums": 3}, r"jdml\.jit\(donate_argnums=3\)"),
        ({"accumulate": 3}, "32 examples, which do not form 3 equal micro-batches"),
        ({"accumulate": 2, "gradient": jax.value_and_grad}, "accumulate= applies to a loss"),
        ({"tx": consensus_admm(SGD, "data")}, r"codec=int8\(\).*workers=|workers=.*codec=int8\(\)"),
    ],
)
def test_an_invalid_option_is_explained(options, message):
    options = dict(options)
    program = regression(options.pop("gradient", jdml.value_and_grad), options.pop("tx", SGD))
    with pytest.raises(ValueError, match=message):
        jdml.jit(program.step, **options).lower(*jax.eval_shape(program.create), *program.data)


def with_second_gradient(second):
    return lambda w, x, scale: (jdml.grad(deep_loss)(w, x), second(w, x))


UNUSED_OPTIONS = {
    "codec= is unused for the loss at .* a batch of 3": (
        with_second_gradient(lambda w, x: jdml.grad(deep_loss)(w, x[:3])),
        {"codec": int8()},
    ),
    "accumulate=2 does not apply .* its 2 examples": (
        with_second_gradient(lambda w, x: jdml.grad(deep_loss)(w, x[:2])),
        {"accumulate": 2},
    ),
    "remat= does not apply to the loss": (
        with_second_gradient(jdml.grad(deep_loss, 1)),
        {"remat": "full"},
    ),
    "precision= is unused": (
        lambda w, x, scale: deep_loss(layers(8, 8), x),
        {"precision": "bfloat16"},
    ),
    "sample_dims is unused for 'scale'": (
        with_second_gradient(deep_loss),
        {"sample_dims": {"scale": 0}},
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("message", UNUSED_OPTIONS)
def test_an_option_without_effect_warns(message):
    function, options = UNUSED_OPTIONS[message]
    step = jdml.jit(function, {"data": 2}, **options)
    with pytest.warns(UserWarning, match=message):
        step.abstract_state(lambda: layers(8, 8), normal(16, 8), 1.0)


@pytest.mark.slow
def test_an_inner_step_is_inlined_unless_it_has_options(capsys):
    inner, arguments = jdml.jit(descend(jdml.jit(deep_loss))), (layers(8, 8), normal(8, 8))
    expected = descend(deep_loss, jax.grad)(*arguments)
    for jit in (jdml.jit, jax.jit):
        assert_close(jit(lambda w, x: inner(w, x))(*arguments), expected)
        assert ("is not planned" in capsys.readouterr().out) == (jit is jax.jit)
    with pytest.raises(ValueError, match="only to the outermost function"):
        jax.jit(jdml.jit(deep_loss, fuse_attention=False))(*arguments)


class Tied(nnx.Module):
    def __init__(self):
        self.first = self.second = nnx.Param(layers(8, 8)[0])
        self.scale = 1.0


@pytest.mark.core
def test_nnx_objects_keep_their_identity_inside_containers():
    def train(jit, grad, wrap=lambda step, create, x: create()):
        def loss_fn(model, x):
            loss = model.scale * deep_loss([model.first[...], model.second[...]], x)
            model.scale = 0.5
            return loss

        @jit
        def step(state, x):
            model, count = state
            model.first[...] -= 0.1 * count * grad(loss_fn)(model, x)["first"][...]
            return (model, count + 1), nnx.clone(model)

        state = first = wrap(step, lambda: (Tied(), 1), normal(8, 8))
        for _ in range(3):
            state, clone = step(state, normal(8, 8))
        assert state[0] is first[0]
        assert clone.first is clone.second
        return *state, clone

    expected = train(nnx.jit, nnx.grad)
    assert_close(train(jdml.jit, jdml.grad), expected)
    with_init = lambda step, create, x: step.init(lambda: (create(),), x)[0]  # noqa: E731
    created = train(jdml.jit, jdml.grad, with_init)
    assert_close(created, expected)
    assert jax.tree.structure(nnx.state(created[0])) == jax.tree.structure(nnx.state(expected[0]))


@pytest.mark.slow
def test_static_arguments_select_the_plan():
    class Agent:
        @jdml.jit(static_argnames="train", accumulate=2)
        def step(self, w, x, train):
            return descend(deep_loss)(w, x) if train else deep_loss(w, x)

    agent, arguments = Agent(), (layers(8, 8), normal(16, 8))
    agent.step(*arguments, train=True)
    assert "2 micro-batches" in str(agent.step.explain())
    assert_close([agent.step(*arguments, train=False)], [deep_loss(*arguments)])
    with pytest.raises(ValueError, match="train is static, but a dict can change"):
        agent.step(*arguments, train={})
    with pytest.raises(TypeError, match=r"(?s)the argument train.*static_argnames"):
        jdml.jit(lambda train: 1 if train else 0)(True)


@pytest.mark.slow
def test_the_loss_with_the_most_activations_decides_the_micro_batches():
    def step(wide, deep, few, many):
        return descend(deep_loss)(wide, few), descend(deep_loss)(deep, many)

    arguments = layers(128, 128), layers(*[32] * 4), normal(2, 128), normal(4096, 32)
    lowered = jdml.jit(step, {"data": 2}, memory=1.2e6).lower(*arguments)
    assert peak_bytes(lowered.compile()) <= 1.2e6


@pytest.mark.slow
@pytest.mark.parametrize("make_program", [regression, nnx_decoder])
def test_a_second_step_takes_the_state_of_workers(make_program):
    program = make_program(jdml.value_and_grad, consensus_admm(SGD, "data"))
    first = jdml.jit(program.step, {"data": 2, "fsdp": 2}, workers="data", memory=np.inf)
    state = first.init(program.create, *program.data)
    second = jdml.jit(program.step, workers="data")
    shardings = [x.sharding for x in arrays_of(state).values()]
    *state, losses = second(*state, *program.data)
    assert losses.shape == (2,)
    assert [x.sharding for x in arrays_of(state).values()] == shardings


@pytest.mark.slow
@pytest.mark.parametrize("mesh", [None, {"data": 2, "fsdp": 2}], ids=["planned", "fsdp"])
def test_workers_take_a_plain_gradient(mesh):
    program = actor_critic(jax.value_and_grad, optax.chain(mean_gradients("data"), SGD))
    step = jdml.jit(program.step, mesh, workers="data")
    *state, _ = step(*step.init(program.create, *program.data), *program.data)
    assert_close(step.consensus(state)[0], run_on_one_device(actor_critic, 1)[0])
    assert "over data" in str(step.explain())


@pytest.mark.slow
def test_init_tells_apart_leaves_with_equal_paths():
    Agent = collections.namedtuple("Agent", ["w", "value"])
    state = jdml.jit(lambda agent: agent).init(lambda: Agent(jnp.zeros(()), {"w": jnp.ones(())}))
    assert (state.w, state.value["w"]) == (0, 1)
