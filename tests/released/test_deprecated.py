"""What ``jdml/_moved.py`` lists still works, and warns once, at the user's line."""

import dataclasses
import importlib
import pickle
import pkgutil
import sys
import warnings

import jax
import numpy as np
import optax
import pytest
from flax import nnx

import jdml.text
import jdml.train
from jdml import plan
from jdml._moved import DEPRECATED, MOVED, REMAINING
from jdml.communicate import Wire
from jdml.communicate.codecs import int8
from jdml.communicate.wire import NewParams
from jdml.models import Transformer, TransformerConfig
from jdml.recipes.layout import LayoutOptions, MeshConfig
from jdml.recipes.layout.layout import choose_layout
from jdml.sharding import init


def run(program, **names):
    """The program's variables, and ``(line, message)`` of its warnings."""
    with warnings.catch_warnings(record=True, action="always") as caught:
        exec(compile(program, "user.py", "exec"), names)
    assert all((x.category, x.filename) == (DeprecationWarning, "user.py") for x in caught)
    return names, [(x.lineno, str(x.message)) for x in caught]


@pytest.fixture(autouse=True)
def forget_old_modules(monkeypatch):
    """Python imports a module once, so only its first import warns."""
    for old in [x for x in sys.modules if x.startswith("jdml.")]:
        if sys.modules[old].__name__ != old or old.removeprefix("jdml.") in MOVED:
            monkeypatch.delitem(sys.modules, old)
            parent, _, name = old.rpartition(".")
            if parent == "jdml.train":
                monkeypatch.delitem(vars(jdml.train), name, raising=False)


def test_every_deprecated_name_gives_what_its_warning_names():
    for module, names in DEPRECATED.items():
        for old, new in names.items():
            found, said = run(f"from jdml.{module} import {old}")
            assert said == [(1, f"jdml.{module}.{old} is deprecated; use jdml.{new}.")]
            assert found[old] is pkgutil.resolve_name(":".join(f"jdml.{new}".rsplit(".", 1)))


def test_a_star_import_gives_deprecated_names_without_a_warning():
    found, said = run("from jdml.sharding import *")
    assert (found["Without"], said) == (found["AxesExcept"], [])


@pytest.mark.parametrize(
    "line",
    [
        "import jdml.train.data as data",
        "from jdml.train import data",
        "from jdml.train.data import Corpus; data = jdml.train.data",
        "data = jdml.train.data",
        "data = importlib.import_module('jdml.train.data')",
    ],
)
def test_an_old_path_gives_the_module(line):
    found, said = run(f"import importlib, jdml.train\n{line}")
    assert found["data"] is jdml.text
    assert said == [(2, "jdml.train.data is deprecated; use jdml.text.")]


def test_the_public_packages_of_the_compiler_do_not_warn():
    assert run("\n".join(f"import jdml.{package}" for package in REMAINING))[1] == []


def test_what_never_existed_is_missing():
    assert not hasattr(jdml.train, "nothing")
    with pytest.raises(ModuleNotFoundError, match=r"jdml\.train\.data\.nothing"):
        run("import jdml.train.data.nothing")


@pytest.mark.parametrize(
    ("old", "new", "name"),
    [
        ("train.data", "text", "Corpus"),
        ("train.data.batches", "text", "Batches"),
        ("train.estimators.regression", "estimators", "Ridge"),
        ("train.estimators.svm", "estimators", "LinearSVC"),
        ("models.attention.divided", "models.attention", "divided_attention"),
        ("partition.batches.cut", "compiler.gradient_passes.accumulation.split", "CutReport"),
        ("partition.pipeline.division", "compiler.stages.layer_assignment", "LayerAssignment"),
        ("rewrite.pieces.cut", "rewrite", "in_pieces"),
        ("sharding.fit", "sharding.trees.divisibility", "Note"),
        ("train.kinds", "train", "decay_mask"),
        ("trainer.trainer", "trainer", "Trainer"),
        ("rewrite.stages.loss", "rewrite", "LayerPipeline"),
        ("plan.traced.case", "plan", "LossCase"),
        # Each of these functions has the name of its old module.
        ("partition.pipeline.pipeline", "partition.pipeline", "pipeline"),
        ("sharding.describe", "sharding", "describe"),
        ("sharding.jit_step", "sharding", "jit_step"),
    ],
)
def test_a_pickle_finds_its_class_in_a_moved_package_without_a_warning(old, new, name):
    kind = pickle.loads(f"cjdml.{old}\n{name}\n.".encode())
    assert kind is getattr(importlib.import_module(f"jdml.{new}"), name)


@pytest.mark.parametrize("made", ["Wire(None, settled=known)", "replace(wire, settled=known)"])
def test_a_renamed_field_takes_its_old_name(made):
    given = {"Wire": Wire, "wire": Wire(None), "replace": dataclasses.replace, "known": NewParams()}
    found, said = run(f"wire = {made}\nread = wire.settled", **given)
    assert found["read"] is found["wire"].new_params is given["known"]
    assert said == [(line, "Wire.settled is deprecated; use new_params.") for line in (1, 2)]


LONGER = """\
class Longer(type(codec)):
    leaves_out = True

    def whole(self, length):
        return 2 * super().whole(length)

longer = Longer(**vars(codec))
lengths = longer.padded_length(1000), longer.whole(1000)
"""


def test_the_parts_of_a_planned_case_keep_their_members():
    def loss_fn(weights, x, key):
        for first, second in weights:
            x = x + jax.numpy.tanh(x @ first) @ second
        return x.sum()

    topology, layout = plan.parse_topology("v5e:2x4"), plan.Layout(data=8)
    square = np.eye(8, dtype=np.float32)
    case = plan.Case(TransformerConfig(), topology, 8, 128, plan.Algorithm("exact"))
    loss_case = plan.LossCase(loss_fn, [(square, square)] * 4, square, topology)
    blocks = loss_case.blocks
    with pytest.warns(DeprecationWarning, match="ChipStep.tokens .* use num_tokens"):
        assert case.on_chip(layout).tokens == 128
    with pytest.warns(DeprecationWarning, match="RecomputableBlocks.count .* use num_blocks"):
        assert blocks.count == blocks.num_blocks > 0
    with pytest.warns(DeprecationWarning, match="with_policies|list_checkpoints"):
        assert {(full, dots) for _, full, dots in blocks.with_dots.shares(0)} == {(0, 1)}
    with pytest.warns(DeprecationWarning, match="use num_micro_batches"):
        assert loss_case.activations(layout).accumulate == 1
    with pytest.warns(DeprecationWarning, match="use is_activation"):
        assert any(residual.has_data for residual in blocks.residuals)
    with pytest.warns(DeprecationWarning, match="use fraction_by_policy"):
        assert next(iter(blocks.list_checkpoints(1))).shares["full"] == 1


def test_a_subclass_that_overrides_old_names_is_obeyed():
    found, said = run(LONGER, codec=int8())
    assert found["longer"].is_sparse
    assert found["lengths"] == (2 * int8().padded_length(1000),) * 2
    assert said[:3] == [
        (1, "Codec.leaves_out is deprecated; override is_sparse."),
        (1, "Codec.whole is deprecated; override padded_length."),
        (5, "Codec.whole is deprecated; use padded_length."),
    ]


@pytest.mark.slow
def test_a_layout_still_makes_the_step_of_its_trainer():
    shape = TransformerConfig(num_layers=1, embed_dim=16, mlp_dim=16, head_dim=4)
    options = LayoutOptions(mesh=MeshConfig(data=1))
    layout = choose_layout(options, shape, 2, 8, devices=jax.devices()[:1])
    model = init(lambda: Transformer(shape, rngs=nnx.Rngs(0)), layout.mesh, layout.rules)
    tokens, tx = np.arange(16, dtype=np.int32).reshape(2, 8), optax.sgd(0.1)
    batch = {"inputs": tokens, "targets": tokens + 1}
    found, said = run("training = layout.training(model, tx)", layout=layout, model=model, tx=tx)
    assert [message.split(";")[0] for _, message in said] == ["DeviceLayout.training is deprecated"]
    trainer = layout.trainer(layout.program(model), tx, batch)
    init_state, step = found["training"].step_fns
    state = init_state(found["training"].params, 0)
    for _ in range(2):
        state, metrics = step(state, batch)
        # The two programs may order their sums differently.
        np.testing.assert_allclose(metrics["loss"], trainer.step(batch)["loss"], rtol=1e-5)
