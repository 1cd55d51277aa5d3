"""An export replaces only an earlier export, and only once it is complete."""

import dataclasses
import itertools
import json
import re
import shutil
import types

import jax
import numpy as np
import optax
import pytest
from etils import epath
from flax import nnx
from safetensors.numpy import load_file, save_file

import jdml
from jdml.models import (
    add_lora,
    check_export,
    load_adapters,
    load_pretrained,
    merge_lora,
    save_adapters,
    save_pretrained,
)
from jdml.models.pretrained.from_hf_config import read_config
from jdml.models.pretrained.to_hf_config import update_config
from jdml.recipes.export.save import choose_dtype
from jdml.sharding import make_mesh, presets
from jdml.train import all_but
from jdml.weight_files import staging
from jdml.weight_files.folder import NAMED_TEMPLATES
from tests.models.pretrained.comparing import tensors
from tests.models.pretrained.reference import HERE, weights, write_folder
from tests.models.random_adapters import randomised

CASES = json.loads(HERE.read_text())


def load(folder, **files):
    folder.mkdir()
    for name, text in files.items():
        (folder / f"{name}.json").write_text(text)
    mesh = make_mesh({"data": 1, "model": 1}, devices=jax.devices()[:1])
    return load_pretrained(write_folder(folder, CASES["llama"]), mesh, presets.tensor())


def content(folder):
    return {file.name: file.read_bytes() for file in folder.iterdir()}


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return load(tmp_path_factory.mktemp("base") / "model", tokenizer="1", added_tokens="1")


@pytest.fixture(scope="module")
def adapted(model):
    return add_lora(model, 2, targets="query")


@pytest.mark.slow
@pytest.mark.parametrize("save", [save_pretrained, save_adapters])
def test_a_failed_export_leaves_the_earlier_one(save, model, adapted, tmp_path, monkeypatch):
    given = model if save is save_pretrained else adapted
    save(given, tmp_path)
    before = content(tmp_path)

    def fill_the_disk(path, *_):
        path.write_bytes(b"half")
        raise OSError("No space left on device")

    monkeypatch.setattr(staging, "write_safetensors", fill_the_disk)
    with pytest.raises(OSError, match="No space"):
        save(given, tmp_path)
    assert content(tmp_path) == before


@pytest.mark.parametrize("failing", range(8))
def test_a_failed_move_is_undone(failing, model, tmp_path, monkeypatch):
    save_pretrained(model, tmp_path, dtype="float32")
    before, calls, path_class = content(tmp_path), itertools.count(), type(epath.Path(tmp_path))
    replace = path_class.replace

    def replace_or_fail(source, target):
        if next(calls) == failing:
            raise OSError("unavailable")
        return replace(source, target)

    monkeypatch.setattr(path_class, "replace", replace_or_fail)
    with pytest.raises(OSError, match="unavailable"):
        save_pretrained(model, tmp_path, dtype="bfloat16")
    assert content(tmp_path) == before


def filled(model, pattern, value):
    """A copy of the model in which the matching parameters have this value."""
    model = nnx.clone(model)
    for path, x in nnx.to_flat_state(nnx.state(model)):
        if re.search(pattern, "/".join(map(str, path))):
            x.set_value(jax.device_put(np.full(x.shape, value, "f4"), x.get_value().sharding))
    return model


@pytest.mark.parametrize("save", [save_pretrained, save_adapters])
def test_weights_that_are_not_finite_replace_no_export(save, model, adapted, tmp_path):
    given = model if save is save_pretrained else adapted
    save(given, tmp_path)
    before = content(tmp_path)
    with pytest.raises(ValueError, match=r"q_proj.* is not finite"):
        save(filled(given, "query", np.nan), tmp_path)
    assert content(tmp_path) == before


def test_a_tensor_that_overflows_float16_is_widened(model, tmp_path):
    save_pretrained(filled(model, "query", 1e5), tmp_path, dtype="float16")
    for name, x in load_file(tmp_path / "model.safetensors").items():
        assert (x == 1e5).all() if "q_proj" in name else x.dtype == np.float16
    assert b"float16" not in content(tmp_path)["config.json"]


def test_adapters_are_refused_on_another_base(model, adapted, tmp_path):
    save_adapters(adapted, tmp_path)
    mesh = model.embed.embedding.get_value().sharding.mesh
    for dtype in ("float32", "bfloat16", "nf4"):
        same = load_pretrained(model.origin.path, mesh, presets.tensor(), frozen_dtype=dtype)
        load_adapters(same, tmp_path)
    merged = merge_lora(randomised(nnx.clone(adapted)))
    with pytest.raises(ValueError, match="other values of layers/attention/query/kernel"):
        load_adapters(merged, tmp_path)
    load_adapters(merged, tmp_path, check_base=False)


@pytest.mark.slow
def test_peft_files_hold_a_trained_head_or_are_refused(model, adapted, tmp_path):
    def trained(pattern):
        loss_fn = lambda model, x: model.head.kernel[...].sum() * x.mean()  # noqa: E731
        x, frozen = np.ones(2, "f4"), all_but(f"/lora/|{pattern}")
        trainer = jdml.Trainer(adapted, loss_fn, optax.sgd(1), x, mesh={"data": 1}, frozen=frozen)
        trainer.step(x)
        return trainer.model

    save_adapters(trained("^head/"), tmp_path)
    head = load_adapters(model, tmp_path).head.kernel[...]
    np.testing.assert_array_equal(head, model.head.kernel[...] - 1)
    with pytest.raises(ValueError, match=r"cannot hold the trained .*norm"):
        save_adapters(trained("^head/|norm"), tmp_path)


def test_named_templates_are_exported_unless_a_new_template_replaces_them(tmp_path):
    model, out, name = (
        load(tmp_path / "base"),
        tmp_path / "out",
        f"{NAMED_TEMPLATES}/tool_use.jinja",
    )
    (tmp_path / "base" / NAMED_TEMPLATES).mkdir()
    (tmp_path / "base" / name).write_text("tools")
    save_pretrained(model, out, dtype="float32")
    assert (out / name).read_text() == "tools"
    save_pretrained(model, out, dtype="float32", files={"chat_template.jinja": "new"})
    assert not (out / name).exists()


def test_parameters_of_several_workers_are_refused(model, adapted, tmp_path):
    def of_two_workers(model, part):
        graphdef, state = nnx.split(model)
        twice = lambda path, x: np.stack([x, x]) if part in jax.tree_util.keystr(path) else x  # noqa: E731
        return nnx.merge(graphdef, jax.tree.map_with_path(twice, state))

    with pytest.raises(ValueError, match=r"embedding has shape \(2, 40, 16\).*step.consensus"):
        save_pretrained(of_two_workers(model, ""), tmp_path)
    for export in (merge_lora, lambda model: save_adapters(model, tmp_path)):
        with pytest.raises(ValueError, match=r"lora/a has shape \(2, 2, 16, 2\).*step.consensus"):
            export(of_two_workers(adapted, "lora"))
    assert content(tmp_path) == {}


def test_files_of_others_stay_and_those_of_the_earlier_export_go(model, tmp_path):
    out = tmp_path / "out"
    save_pretrained(model, out, max_file_bytes=9000)
    mine = {"model-best.safetensors": b"mine", "notes.txt": b"mine", "tokenizer.json": b"edited"}
    for name, data in mine.items():
        (out / name).write_bytes(data)
    with pytest.warns(UserWarning, match="keeps its tokenizer.json, which jdml did not write"):
        save_pretrained(model, out)
    assert content(out).items() >= mine.items()
    save_pretrained(load(tmp_path / "other", tokenizer="2"), out)
    assert content(out).keys() == {*mine, "config.json", "model.safetensors", "tokenizer.json.old"}
    assert (content(out)["tokenizer.json"], content(out)["tokenizer.json.old"]) == (b"2", b"edited")

    (out / "config.json").write_text('{"learning_rate": 0.1}')
    with pytest.raises(ValueError, match=r"config.json has no model_type.*not replaced"):
        save_pretrained(model, out)


@pytest.fixture
def with_vision(tmp_path):
    """A decoder from the files of a model for images, which also hold a scalar of integers."""
    case, source = CASES["gemma3"], tmp_path / "source"
    values = {f"language_model.{name}": weights(name, x) for name, x in case["tensors"].items()}
    values |= {"vision_tower.fc": np.ones((9, 200), "f2"), "vision_tower.count": np.array(7)}
    source.mkdir()
    save_file(values, source / "model.safetensors", {"format": "pt"})
    raw = {"model_type": "gemma3", "text_config": case["config"], "vision_config": {"depth": 1}}
    (source / "config.json").write_text(json.dumps(raw))
    (source / "preprocessor_config.json").write_text("{}")
    mesh = make_mesh({"data": 1, "model": 1}, devices=jax.devices()[:1])
    with pytest.warns(UserWarning, match="without vision_tower"):
        return load_pretrained(source, mesh, presets.tensor())


def test_an_export_has_the_form_and_the_other_parts_of_its_source(with_vision, tmp_path):
    source, out = tmp_path / "source", tmp_path / "out"
    save_pretrained(with_vision, out, dtype="float32", max_file_bytes=3000)
    saved = {k: x for f in out.glob("*.safetensors") for k, x in tensors(f.read_bytes()).items()}
    assert saved == tensors((source / "model.safetensors").read_bytes())
    for name in ("config.json", "preprocessor_config.json"):
        assert json.loads((out / name).read_text()) == json.loads((source / name).read_text())

    shutil.rmtree(source)
    with pytest.warns(jdml.WeightsWarning), pytest.raises(ValueError, match="would lose tensors"):
        save_pretrained(with_vision, out, dtype="float32")
    out = tmp_path / "decoder"
    with pytest.warns(UserWarning, match="source model cannot be preserved.*new Gemma3ForCausalLM"):
        save_pretrained(with_vision, out, dtype="float32")
    assert tensors((out / "model.safetensors").read_bytes()).keys() == set(
        CASES["gemma3"]["tensors"]
    )


def test_only_changed_fields_of_the_published_config_are_written():
    text = CASES["ministral3"]["config"] | {"later_field": 1}
    published = {"model_type": "mistral3", "text_config": text, "tie_word_embeddings": False}
    config = read_config(published, "config.json", ignore=("later_field",))[1]
    assert update_config(published | {"auto_map": {}}, config) == published
    changed = update_config(published, dataclasses.replace(config, window=3, tie_embeddings=True))
    assert changed["tie_word_embeddings"]
    assert changed["text_config"] == text | {"sliding_window": 3, "tie_word_embeddings": True}

    published = CASES["llama"]["config"]  # its rope_parameters would override a new rope_theta
    config = dataclasses.replace(read_config(published, "config.json")[1], rope_base=5.0)
    changed = update_config(published, config)
    assert (changed["rope_theta"], changed.get("rope_parameters")) == (5.0, None)


def test_adapters_are_merged_while_tensors_are_written(adapted, tmp_path):
    adapted = randomised(nnx.clone(adapted))
    files = {"chat_template.jinja": "{{ messages }}"}
    save_pretrained(adapted, tmp_path, merge_adapters=True, dtype="bfloat16", files=files)
    assert (tmp_path / "chat_template.jinja").read_text() == "{{ messages }}"
    query = adapted.layers.attention.query
    merged = load_pretrained(tmp_path, query.kernel.get_value().sharding.mesh, presets.tensor())
    assert (adapted.origin.dtype, merged.origin.dtype) == ("float32", "bfloat16")
    a, b, kernel = (np.asarray(x[...]) for x in (query.lora.a, query.lora.b, query.kernel))
    wanted = kernel + 2 * np.einsum("ler,lrhd->lehd", a, b)
    np.testing.assert_allclose(merged.layers.attention.query.kernel[...], wanted, 2**-8, 1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("frozen_dtype", ["bfloat16", "nf4"])
def test_the_commands_do_not_round_small_adapters_away(frozen_dtype, model, tmp_path, capsys):
    save_pretrained(model, tmp_path, dtype="bfloat16")
    mesh = model.embed.embedding.get_value().sharding.mesh
    base = load_pretrained(tmp_path, mesh, presets.tensor(), frozen_dtype=frozen_dtype)
    adapted = add_lora(base, 2, targets="query")
    for value, given, dtype in [
        (0, None, "bfloat16"),
        (1, None, "bfloat16"),
        (1e-3, "base", "bfloat16"),
        (1e-3, None, "float32"),
    ]:
        assert choose_dtype(filled(adapted, "lora", value), given, "--dtype") == dtype
        assert ("--dtype" in capsys.readouterr().out) == (dtype == "float32")


def test_an_export_is_checked_before_training(adapted, tmp_path, monkeypatch):
    check_export(adapted, tmp_path / "new" / "model")
    assert content(tmp_path) == {}
    (tmp_path / "file").touch()
    with pytest.raises(OSError, match="file is not a writable folder"):
        check_export(adapted, tmp_path / "file" / "model")
    room = types.SimpleNamespace(free=3 * adapted.config.num_params)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: room)
    check_export(adapted, tmp_path, dtype="bfloat16")
    with pytest.raises(OSError, match="B in float32, but the disk has"):
        check_export(adapted, tmp_path)
