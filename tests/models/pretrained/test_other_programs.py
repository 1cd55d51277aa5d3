"""A tiny model of every family in ``transformers`` 4 and 5, and in llama.cpp's converter.

Each model has three folders: its ``source`` in the published form, the ``export`` of that source,
and a ``new`` one, as jdml saves a model that it has created. One process runs each program.
``make test-peers`` installs ``transformers`` 4 and llama.cpp's sources into the folders
``transformers-4`` and ``llama.cpp`` of the environment, or of ``$JDML_PEERS``.
"""

import copy
import json
import os
import re
import subprocess
import sys
import warnings
from pathlib import Path

import pytest

from jdml.models import load_pretrained, save_pretrained
from jdml.models.pretrained.families import FAMILIES
from tests.models.pretrained import reference
from tests.models.pretrained.comparing import CASES, RULES, assert_close, devices

pytestmark = [pytest.mark.slow, pytest.mark.peers, pytest.mark.filterwarnings("ignore")]

PEERS = Path(os.environ.get("JDML_PEERS", sys.prefix))
FULL, SLIDING = "full_attention", "sliding_attention"
YARN = {"rope_type": "yarn", "factor": 4.0, "original_max_position_embeddings": 8}
LONGROPE = {"type": "longrope", "short_factor": [1.1, 1.7], "long_factor": [2.3, 5.0]}
TABLES = {FULL: YARN | {"rope_theta": 20.0}, SLIDING: {"rope_type": "default", "rope_theta": 20.0}}
SHARED = ("llama", "llama-3.1", "smollm3", "mistral", "mixtral", "qwen2", "qwen2-moe", "qwen3-yarn")
SHARED += ("qwen3-moe", "gemma2", "granite")

# Name → a case of ``reference.py``, and the fields in which published files differ from it.
MODELS = {name: (name, {}) for name in SHARED} | {
    "ministral": (
        "mistral",
        {"model_type": "ministral", "head_dim": 4, "layer_types": [FULL, SLIDING]},
    ),
    "gpt2": ("gpt2", {"n_ctx": 64}),
    "phi3": ("phi3-long", {"rope_scaling": LONGROPE}),
    "olmo3": ("olmo3", {"rope_theta": 20.0, "rope_scaling": YARN, "rope_parameters": TABLES}),
}
# These are published as the text part of a model for images; the fields of its vision part.
VISION = {
    "hidden_size": 8,
    "intermediate_size": 8,
    "num_hidden_layers": 1,
    "num_attention_heads": 2,
}
QWEN_VISION = {"depth": 1, "hidden_size": 8, "intermediate_size": 8, "num_heads": 1}
WITH_VISION = {
    "gemma3": VISION | {"image_size": 28, "patch_size": 14},
    "ministral3": VISION | {"head_dim": 4},
    "gemma4": VISION | {"num_key_value_heads": 2, "head_dim": 4, "position_embedding_size": 4},
    "gemma4-moe": VISION | {"num_key_value_heads": 2, "head_dim": 4, "position_embedding_size": 4},
    "gemma4-unified": {"mm_embed_dim": 8, "output_proj_dims": 8, "mm_posemb_size": 4},
    "qwen3.5": QWEN_VISION | {"out_hidden_size": 16},
    "qwen3.5-moe": QWEN_VISION | {"out_hidden_size": 16},
}
NAMES = [*MODELS, *WITH_VISION]
ONLY_IN_TRANSFORMERS_5 = set(WITH_VISION) - {"gemma3"}


def write_text_model(folder, case, changes):
    """Writes the flat fields of ``transformers`` 4, in which these families were published."""
    family, fields = reference.CASES[case]
    family = changes.get("model_type", family)
    raw = {"model_type": family, "architectures": [FAMILIES[family].architecture]}
    raw |= {"pad_token_id": None, **({} if family == "gpt2" else reference.SIZES), **fields}
    tensors = CASES[case]["tensors"]
    if family == "gpt2":  # its files have the names of the model without a head
        tensors = {name.removeprefix("transformer."): x for name, x in tensors.items()}
    reference.write_folder(folder, {"config": raw | changes, "tensors": tensors})


def write_model_with_vision(folder, name):
    import torch
    from safetensors.numpy import load_file
    from transformers import AutoConfig, AutoModelForImageTextToText

    text = copy.deepcopy(CASES[name]["config"])
    del text["architectures"]
    text["pad_token_id"] = 0  # Gemma 4 puts it in the place of images
    if name == "ministral3":  # the published values; llama.cpp reads only the second
        text["rope_parameters"] |= {"mscale": 1.0, "mscale_all_dim": 1.0}
    config = AutoConfig.for_model(
        FAMILIES[text["model_type"]].part_of,
        text_config=text,
        vision_config=dict(WITH_VISION[name]),
        tie_word_embeddings=text["tie_word_embeddings"],
    )
    AutoModelForImageTextToText.from_config(config, dtype=torch.float32).save_pretrained(folder)
    shapes = {key: x.shape for key, x in load_file(folder / "model.safetensors").items()}
    if name.startswith("qwen3.5"):  # a layer for multi-token prediction, which transformers skips
        layer = f"model.language_model.layers.{text['layer_types'].index(FULL)}."
        shapes |= {k.replace(layer, "mtp.layers.0."): x for k, x in shapes.items() if layer in k}
        shapes["mtp.fc.weight"] = (16, 32)
    if name == "gemma3":  # its published names, which are older than those of transformers 5
        shapes = {k.replace("tower.", "tower.vision_model."): x for k, x in shapes.items()}
    tensors = {key: reference.weights(key, shape) for key, shape in shapes.items()}
    reference.write_file(folder / "model.safetensors", tensors)


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    pytest.importorskip("torch")
    root = tmp_path_factory.mktemp("models")
    for name in NAMES:
        (source := root / "source" / name).mkdir(parents=True)
        if name in MODELS:
            write_text_model(source, *MODELS[name])
        else:
            write_model_with_vision(source, name)
        # The converter cuts Gemma's embedding to the size of this vocabulary.
        vocabulary = json.dumps({"model": {"vocab": list(range(40))}, "added_tokens": []})
        (source / "tokenizer.json").write_text(vocabulary)
        model = load_pretrained(source, devices(), RULES)
        with warnings.catch_warnings(action="error"):
            save_pretrained(model, root / "export" / name, dtype="float32")
        model.origin = None
        files = {"tokenizer.json": vocabulary}
        save_pretrained(model, root / "new" / name, dtype="float32", files=files)
    return root


def run(root, *arguments, path=""):
    """Name of a model → the results for its source, its export and its new folder."""
    folders = {name: [str(root / x / name) for x in ("source", "export", "new")] for name in NAMES}
    script = Path(__file__).with_name("other_programs.py")
    command = [sys.executable, script, *arguments, *(x for xs in folders.values() for x in xs)]
    environment = os.environ | {"PYTHONPATH": str(path), "HF_HUB_OFFLINE": "1", "USE_TORCH": "1"}
    done = subprocess.run(command, capture_output=True, text=True, env=environment, check=False)
    assert done.returncode == 0, done.stderr[-3000:]
    results = json.loads(done.stdout.splitlines()[-1])
    return {name: [results[folder] for folder in xs] for name, xs in folders.items()}


def installed(name):
    if not (PEERS / name).exists():
        pytest.skip(f"needs the folder {PEERS / name}, which make test-peers installs")
    return PEERS / name


@pytest.fixture(scope="module")
def logits_5(root):
    return run(root, "transformers")


@pytest.fixture(scope="module")
def logits_4(root):
    return run(root, "transformers", path=installed("transformers-4"))


@pytest.fixture(scope="module")
def converted(root):
    return run(root, "llama.cpp", installed("llama.cpp"))


def without_errors(results):
    assert not [x for x in results if isinstance(x, str)]
    return results


def test_every_family_has_a_model():
    raw = [CASES[case]["config"] | changes for case, changes in MODELS.values()]
    raw += [CASES[name]["config"] for name in WITH_VISION]
    assert {x["model_type"] for x in raw} == set(FAMILIES)


@pytest.mark.parametrize("name", NAMES)
def test_transformers_5_computes_the_logits_of_the_source(name, logits_5):
    source, export, new = without_errors(logits_5[name])
    assert_close(export, source)
    assert_close(new, source)


@pytest.mark.parametrize("name", [x for x in NAMES if x not in ONLY_IN_TRANSFORMERS_5])
def test_transformers_4_computes_the_logits_of_the_source(name, logits_4, logits_5):
    source, export, new = without_errors(logits_4[name])
    assert_close(export, source)
    assert_close(new, logits_5[name][0])


@pytest.mark.parametrize("name", [x for x in NAMES if x != "ministral"])  # it lacks that family
def test_llama_cpp_converts_an_export_like_its_source(name, converted):
    source, export, new = without_errors(converted[name])
    assert export == source
    ignored = ["GGUF", "general"]
    if "moe" in name:
        ignored.append(r"moe\.feed_forward_length")  # no layer has a dense MLP
    if name.startswith("qwen3.5"):  # a new model has no layer for multi-token prediction
        last = CASES[name]["config"]["num_hidden_layers"]
        ignored += [rf"blk\.{last}\.", "nextn", "block_count", "recurrent_layers"]
    wanted = {key: x for key, x in source.items() if not re.search("|".join(ignored), key)}
    assert {key: new.get(key) for key in wanted} == wanted
