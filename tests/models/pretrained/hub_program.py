"""Two processes load a model by name, although their hubs have different newest commits."""

import os
import sys
from pathlib import Path

import jax
import numpy as np
import pytest
from huggingface_hub import constants
from safetensors.numpy import save_file

import jdml
from jdml.models import load_tokenizer
from jdml.runtime.messages import all_gather
from jdml.weight_files.hub import local_path
from tests.models.pretrained.hub import MODEL, serving
from tests.support.pretrained_folder import write_tokenizer
from tests.support.waiting import PATIENCE

number = int(os.environ["JDML_PROCESS_ID"])
root = Path(sys.argv[1], str(number))
commits = ["1" * 40, "2" * 40]
for commit in commits:
    (root / commit).mkdir(parents=True)
    write_tokenizer(root / commit)
    (root / commit / "config.json").write_text("{}")
    save_file({"w": np.full(4, int(commit[0]), np.float32)}, root / commit / "model.safetensors")

with serving(root, commits[::-1] if number else commits, faults=[429] * number) as (address, _):
    constants.HF_HUB_CACHE = str(root / "cache")
    constants.ENDPOINT = address
    constants.HF_HUB_ETAG_TIMEOUT = PATIENCE
    constants.HUGGINGFACE_CO_URL_TEMPLATE = address + "/{repo_id}/resolve/{revision}/{filename}"
    early = local_path(f"{MODEL}@main").name
    jdml.initialize()
    if number == 1:
        load_tokenizer(MODEL)
    all_gather(None)
    weights = jdml.load({"w": np.zeros(4, np.float32)}, MODEL, mesh={"data": jax.device_count()})
    np.testing.assert_array_equal(weights["w"].addressable_data(0), 2)
    assert local_path(MODEL).name == commits[1]
    if early != commits[1]:
        with pytest.raises(ValueError, match=r"before it joined .* call jdml.initialize\(\) first"):
            local_path(f"{MODEL}@main")
