"""Readers of an export get all that was trained, or it is refused."""

import contextlib
import json

import jax
import numpy as np
import pytest
from flax import nnx
from safetensors.numpy import load_file

import jdml
from tests.weights.tensors import drawn, save_folder, trainer_of

RNGS = {"rngs": nnx.Rngs(0), "b_initializer": nnx.initializers.ones}
LINEAR = {"q.weight": drawn(3, 4), "q.bias": drawn(3)}


def lora_linear(layer_class=nnx.LoRALinear):
    return nnx.Dict(q=layer_class(4, 3, lora_rank=2, **RNGS))


def wrapped(base):
    return nnx.LoRA(4, 2, 3, base_module=base, **RNGS)


def table_for(base="q/"):
    return {"rename": {r"^q\.": base, "weight": "kernel"}, "transpose": "kernel", "skip": "lora"}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("create", "base"),
    [
        (lora_linear, "q/"),
        (lambda: nnx.Dict(q=wrapped(nnx.Linear(4, 3, rngs=nnx.Rngs(0)))), "q/base_module/"),
        (lambda: nnx.Dict(q=wrapped(lora_linear()["q"])), "q/base_module/"),
    ],
    ids=["LoRALinear", "LoRA", "both"],
)
def test_the_adapters_of_flax_are_merged(create, base, tmp_path):
    trainer = trainer_of(create(), mesh={"fsdp": 2})
    trainer.load(LINEAR, **table_for(base))
    trainer.step(np.ones(8, np.float32))
    model = jax.device_get(trainer.model)
    for export in (trainer.export, lambda *x, **y: jdml.export(model, *x, **y)):
        found = load_file(export(tmp_path, like=LINEAR, **table_for(base)))
        assert found.keys() == LINEAR.keys()
        outputs = drawn(5, 4) @ found["q.weight"].T + found["q.bias"]
        # The products are summed in another order.
        np.testing.assert_allclose(outputs, model["q"](drawn(5, 4)), atol=1e-5)


class Scaled(nnx.LoRALinear):
    def __call__(self, x):
        return nnx.Linear.__call__(self, x) + 2 * self.lora(x)


def shared_kernel():
    model = lora_linear()
    model["other"] = model["q"].kernel
    return model


@pytest.mark.slow
@pytest.mark.parametrize(
    ("create", "options", "words"),
    [
        (lambda: lora_linear(Scaled), {}, "would ignore q/lora/lora_a, q/lora/lora_b"),
        (shared_kernel, {}, "would ignore q/lora/lora_a"),
        (lora_linear, {"drop": "lora"}, "drop= selects the adapter"),
    ],
)
def test_adapters_that_would_be_lost_are_refused(create, options, words, tmp_path):
    with pytest.raises(ValueError, match=words):
        jdml.export(create(), tmp_path, like=LINEAR, **table_for(), **options)
    assert not list(tmp_path.iterdir())


def test_adapters_that_get_new_names_stay_apart(tmp_path):
    model = lora_linear()
    file = jdml.export(model, tmp_path, like=LINEAR, **table_for(), new_names={"/lora/": "."})
    assert load_file(file).keys() == {*LINEAR, "q.lora_a", "q.lora_b"}
    np.testing.assert_array_equal(load_file(file)["q.weight"], model["q"].kernel[...].T)


def test_adapters_that_the_source_has_stay_apart(tmp_path):
    model = lora_linear()
    source = jdml.export(model, tmp_path / "source")
    np.testing.assert_equal(load_file(jdml.export(model, tmp_path, like=source)), load_file(source))


@pytest.mark.parametrize(
    ("options", "is_ignored"),
    [
        ({}, True),
        ({"new_names": {"head": "classifier"}}, True),
        ({"new_names": {"head/": "classifier."}}, True),
        ({"new_names": {"head/kernel": "classifier.kernel"}}, False),
        ({"new_names": {"head/kernel": "classifier.weight"}}, False),
        ({"drop": "head"}, False),
    ],
)
def test_a_new_weight_needs_a_name_that_readers_know(options, is_ignored, tmp_path):
    refused = pytest.raises(ValueError, match="would ignore")
    with refused if is_ignored else contextlib.nullcontext():
        jdml.export(LINEAR | {"head/kernel": drawn(2)}, tmp_path, like=LINEAR, **options)


def test_both_copies_of_a_tied_weight_get_the_trained_values(tmp_path):
    table, zeros = drawn(3000, 2), np.zeros(3000, np.float32)
    almost = np.concatenate([table[:-1], -table[-1:]])
    source = {"embed.weight": table, "out.bias": zeros, "other.bias": zeros, "other.weight": almost}
    source |= {"out.decoder.weight": table, "out.decoder.bias": zeros}
    model = {"embed.weight": table + 1, "out.bias": zeros + 1}
    file = jdml.export(model, tmp_path, like=source, skip="decoder|other")
    tied = {"out.decoder.weight": table + 1, "out.decoder.bias": zeros + 1}
    np.testing.assert_equal(load_file(file), source | model | tied)


@pytest.mark.parametrize("second", [drawn(2, 3), drawn(3, 2)], ids=["two originals", "a teacher"])
def test_a_copy_of_unclear_meaning_is_kept_with_a_warning(second, tmp_path):
    student = {"a": drawn(2, 3), "b": second}
    teacher = {f"teacher.{name}": x for name, x in student.items()}
    trained = {"a": student["a"] + 1, "b": student["b"] - 1}
    with pytest.warns(jdml.WeightsWarning, match="keep the source's values"):
        file = jdml.export(trained, tmp_path, like=student | teacher, skip="teacher")
    np.testing.assert_equal(load_file(file), trained | teacher)


@pytest.mark.parametrize(
    ("name", "config", "outcome"),
    [
        ("lm_head.weight", {"d_kv": 2}, pytest.raises),
        ("decoder.embed_tokens.weight", {"is_encoder_decoder": True}, pytest.raises),
        ("second_tower.embed.weight", {}, pytest.warns),
    ],
)
def test_a_tie_that_no_configuration_undoes_is_reported(name, config, outcome, tmp_path):
    table = drawn(4, 2)
    source = save_folder(tmp_path / "source", {"shared.weight": table, name: table}, config)
    jdml.export({"shared.weight": -table, name: -table}, tmp_path / "out", like=source)
    with outcome(
        ValueError if outcome is pytest.raises else UserWarning,
        match=f"{name}.* differ in the model",
    ):
        jdml.export({"shared.weight": table, name: -table}, tmp_path / "out", like=source)
    assert json.loads((tmp_path / "out/config.json").read_text()) == config
