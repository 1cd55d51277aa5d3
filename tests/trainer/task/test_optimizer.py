"""Masks and labels get the paths for which they were written; other chains run or are refused."""

import operator

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from rich.console import Console

import jdml
from jdml.aggregate import average_params, mean_gradients
from jdml.communicate.codecs import int8
from jdml.sharding import make_mesh
from tests.trainer.drawn import by_names

X = np.ones((8, 2), np.float32)
SGD = optax.sgd(1.0)


def nnx_model():
    def layer():
        return nnx.Dict(bias=nnx.Param(np.ones(2)), kernel=nnx.Param(np.ones(2)))

    return nnx.Dict(body=layer(), head=layer())


def linen_model():
    return {"params": {x: {"bias": np.ones(2), "kernel": np.ones(2)} for x in ("body", "head")}}


def loss_fn(model, x):
    return jnp.mean(x * sum(jax.tree.leaves(model)))


def trainer_of(model, tx, **options):
    options.setdefault("mesh", {})
    return jdml.Trainer(model(), loss_fn, tx, X, console=Console(quiet=True), **options)


def training_only(mask):
    return optax.multi_transform({True: optax.sgd(1.0, 0.5), False: optax.set_to_zero()}, mask)


def moved(trainer):
    """For body/bias, body/kernel, head/bias and head/kernel, 1 if a step changes it."""
    trainer.step(X)
    return [int(np.any(np.asarray(x) != 1)) for x in jax.tree.leaves(trainer.model)]


@pytest.mark.parametrize(
    ("model", "mask", "expected"),
    [
        (nnx_model, by_names(lambda path: path[-1] == "kernel"), [0, 1, 0, 1]),
        (nnx_model, by_names(lambda path: path[-2] == "kernel"), [0, 1, 0, 1]),
        (
            nnx_model,
            by_names(lambda path: "head" in path)(nnx.as_pure(nnx.state(nnx_model()))),
            [0, 0, 1, 1],
        ),
        (
            lambda: nnx_model,  # the Trainer creates it, with other metadata than the mask has
            by_names(lambda path: "head" in path)(nnx.state(nnx_model())),
            [0, 0, 1, 1],
        ),
        (linen_model, by_names(lambda path: path[0] == "head"), [0, 0, 1, 1]),
        (linen_model, by_names(lambda path: path[1] == "head"), [0, 0, 1, 1]),
        (linen_model, {"body": False, "head": True}, [0, 0, 1, 1]),
        (linen_model, {"params": {"body": False, "head": True}}, [0, 0, 1, 1]),
    ],
)
def test_masks_for_short_and_for_full_paths_work(model, mask, expected):
    assert moved(trainer_of(model, training_only(mask))) == expected


@pytest.mark.slow
@pytest.mark.parametrize(
    ("model", "select"),
    [
        (nnx_model, lambda path: path[-1] == "kernel" or "head" in path),
        (nnx_model, lambda path: path[-2] == "kernel" or "head" in path),
        (linen_model, lambda path: path[-1] == "kernel" or path[0] == "head"),
        (linen_model, lambda path: path[-1] == "kernel" or path[1] == "head"),
    ],
)
def test_a_mask_that_finds_names_in_both_gets_the_paths_in_which_it_finds_all(model, select):
    assert moved(trainer_of(model, training_only(by_names(select)))) == [0, 1, 1, 1]


@pytest.mark.slow
def test_the_paths_are_those_of_a_plain_loop_in_doubt_and_can_be_chosen():
    tx = training_only(by_names(lambda path: (len(path) == 2 and "head" in path) or "bias" in path))
    assert moved(trainer_of(linen_model, tx)) == [1, 0, 1, 1]
    assert moved(trainer_of(linen_model, tx, optimizer_paths="full")) == [1, 0, 1, 0]


@pytest.mark.slow
def test_checkpoints_do_not_depend_on_the_paths(tmp_path):
    def with_labels(labels):
        tx = optax.chain(mean_gradients("data", int8()), training_only(labels))
        return trainer_of(linen_model, tx, mesh={"data": 2, "fsdp": 2}, specs=jax.P("fsdp"))

    labels = {"body": False, "head": True}
    full, short = with_labels({"params": labels}), with_labels(labels)
    full.step(X)
    full.save(tmp_path)
    short.restore(tmp_path)
    assert moved(short) == [0, 0, 1, 1]
    np.testing.assert_allclose(short.model["params"]["head"]["bias"], 1 - 0.5 - 0.75, atol=0.01)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("annotation", "is_eager", "wrt", "is_pure"),
    [
        ({}, True, nnx.Param, False),
        ({}, False, nnx.Param, False),  # as from trainer.model
        ({"out_sharding": ("fsdp",)}, True, nnx.Param, False),
        ({"out_sharding": ("fsdp",), "eager_sharding": False}, True, nnx.Param, False),
        ({}, True, nnx.PathContains("head"), False),
        ({}, True, nnx.PathContains("head"), True),
    ],
)
def test_masks_from_nnx_state_act_as_in_a_plain_loop(annotation, is_eager, wrt, is_pure, tmp_path):
    def create():
        model = nnx_model()
        model.head.kernel = nnx.Param(jnp.ones(2), **annotation)
        return model

    def make_tx(mask):
        return optax.chain(optax.adamw(0.1, weight_decay=0.5, mask=mask), training_only(mask))

    def make_trainer(mask):
        tx = optax.chain(mean_gradients("data"), make_tx(mask))
        return trainer_of(lambda: create, tx, mesh=mesh, frozen="body")

    mesh = make_mesh({"data": 4, "fsdp": 2})
    with jax.set_mesh(mesh), nnx.use_eager_sharding(is_eager):
        params = nnx.state(create(), wrt)
    select_kernels = by_names(lambda path: "kernel" in path)
    trainer = make_trainer(select_kernels(nnx.as_pure(params) if is_pure else params))
    # Checkpoints pass between this mask and a function, which sees the Trainer's own tree.
    other = make_trainer(select_kernels)
    for number, (source, target) in enumerate([(trainer, other), (other, trainer)]):
        source.step(X)
        source.save(tmp_path / str(number))
        target.restore(tmp_path / str(number))
    assert trainer.verify(X)
    trainer.step(X)

    model = nnx_model()
    optimizer = nnx.Optimizer(model, make_tx(select_kernels), wrt=nnx.PathContains("head"))
    for _ in range(3):
        optimizer.update(model, nnx.grad(loss_fn)(model, X))
    # Adam's bias correction rounds differently when it is compiled.
    np.testing.assert_allclose(jax.tree.leaves(trainer.model), jax.tree.leaves(model), rtol=1e-4)


@pytest.mark.slow
def test_gradients_may_be_multiplied_by_a_mask():
    mask = nnx.map_state(lambda path, _: "head" in path, nnx.state(nnx_model()))
    tx = optax.stateless(lambda gradients, _: jax.tree.map(operator.mul, mask, gradients))
    assert moved(trainer_of(nnx_model, tx)) == [0, 0, 1, 1]


def needing_more():
    return optax.GradientTransformationExtraArgs(lambda _: (), lambda g, s, p, *, hessian: (g, s))


SAM = optax.contrib.sam(SGD, SGD)


@pytest.mark.parametrize(
    ("tx", "words"),
    [
        (optax.lbfgs(), "linesearch=None"),
        (optax.lookahead(SGD, 2, 0.5), "average_params"),
        (optax.contrib.sam(SGD, SGD, opaque_mode=True), "opaque_mode=False"),
        (optax.chain(mean_gradients("data"), SAM), r"GradientTransformation\(\*"),
        (optax.inject_hyperparams(optax.adamw)(1.0, mask=jdml.train.decay_mask), 'args="mask"'),
        (needing_more(), "hessian.*jit_step"),
        (training_only({"tail": True}), "Masks must have the parameters' tree"),
    ],
)
def test_a_chain_that_cannot_work_is_refused_with_the_way_to_take(tx, words):
    with pytest.raises(ValueError, match=f"^Trainer: .*{words}"):
        trainer_of(linen_model, tx)


@pytest.mark.slow
def test_these_ways_work():
    assert all(moved(trainer_of(linen_model, optax.lbfgs(0.1, linesearch=None))))
    sam = optax.chain(mean_gradients("data"), optax.GradientTransformation(*SAM))
    assert all(moved(trainer_of(linen_model, sam, mesh={"data": 2})))
    slow = average_params("data", every=2, outer=optax.sgd(0.25))
    trainer = trainer_of(linen_model, optax.chain(SGD, slow))
    for _ in range(2):
        trainer.step(X)
    np.testing.assert_allclose(trainer.model["params"]["head"]["bias"], 1 - 0.25 * (0.5 + 0.5))
