"""The tutorials' own files and commands run, and print the lines that the pages show."""

import os
import re
import sys
from pathlib import Path

import numpy as np
import pytest

from jdml import islands
from jdml.train import read_metrics
from tests.support import shell_blocks
from tests.support.pretrained_folder import write_model

pytestmark = [pytest.mark.slow, pytest.mark.never_sampled]

PAGES = Path(__file__).parents[1] / "docs/tutorials"
SHORTER = {
    "train": "--steps 2 --model.num-layers 1 --model.embed-dim 32 --model.mlp-dim 32 "
    "--eval-batches 1",
    "finetune": "--steps 20 --batch 8 --eval-every 0 --save-every 0 --sample-tokens 2",
    "generate": "--tokens 2",
}
"""Options that are added to the commands."""


def without_figures(line):
    return " ".join(re.sub(r"\d[\d.,:]*(e-\d+)?( [kMG]?i?B\b)?", "#", line).split())


@pytest.fixture
def follow(tmp_path, monkeypatch, capsys):
    """Follows a page in an empty folder, in which a subfolder stands for the bucket."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("COLUMNS", "200")
    monkeypatch.setenv("MPLBACKEND", "agg")

    def follow(page, varying="^$"):
        """``varying`` matches the shown lines whose words depend on the model or on timing."""
        text = shell_blocks.with_folders((PAGES / page).read_text(encoding="utf-8"))
        printed = []
        for kind, body in re.findall(r"```(\w*)\n(.*?)```\n", text, re.DOTALL):
            if kind == "sh":
                shell_blocks.follow(body, SHORTER)
                printed = [without_figures(x) for x in "".join(capsys.readouterr()).splitlines()]
            elif kind == "text":
                for line in body.splitlines():
                    if line != "…" and not re.search(varying, line):
                        assert without_figures(line) in printed
            else:
                # The tests already have eight devices, and the number can be set only once.
                name = re.match(r"# (\S+)\n", body)[1]
                Path(name).write_text(re.sub(r"jax\.config\.update.*", "", body), encoding="utf-8")

    return follow


def test_sharded_compressed_and_resumed_runs_follow_the_one_on_a_single_device(follow, monkeypatch):
    monkeypatch.delitem(sys.modules, "model", raising=False)  # the page's own file is meant
    follow("flax.md")
    rows = {x: read_metrics(f"runs/{x}/metrics.jsonl") for x in ("one", "sharded", "int8")}
    one, sharded, int8 = ([row["loss"] for row in run] for run in rows.values())
    assert one[-1] < 0.6 * one[0]
    # Sums in another order differ by 1e-7, which sixty steps of Adam magnify.
    np.testing.assert_allclose(sharded, one, rtol=1e-3)
    # int8 changes a loss by about 0.2 %; the losses of neighboring batches differ by 5 % and more.
    np.testing.assert_allclose(int8, one, rtol=1e-2)
    # The page gives 395 kB for a device's weights, which two workers would exchange in float32.
    assert rows["int8"][0]["bytes_sent"] == pytest.approx(395e3 / 4, rel=0.03)


def test_conversations_become_a_model_that_can_be_converted(follow):
    write_model(Path("HuggingFaceTB/SmolLM2-135M-Instruct"), num_layers=1)  # it precedes the hub
    follow("fine-tune.md", varying=r"<\|im_|kitchen|before:|^assistant|^set\(")
    rows = read_metrics("runs/home/report/metrics.jsonl")
    assert rows[-1]["val_loss"] < rows[0]["val_loss"]
    assert {"config.json", "model.safetensors", "tokenizer.json"} <= set(os.listdir("exported"))


def test_two_private_sites_train_one_model_in_an_encrypted_store(follow, monkeypatch):
    # So few and small batches would need very little noise for ε = 8, which is slow to account for.
    monkeypatch.setitem(SHORTER, "finetune", f"{SHORTER['finetune']} --privacy.epsilon 0.25")
    follow("two-sites.md", varying=r"creates a new|joins the job|4711| ago")
    records = islands.Job.open("bucket/notes", key="job.key").records()
    assert {change.name for x in records for change in x.changes} == {"north", "south"}
    north, south = (Path(f"runs/{x}/model/model.safetensors") for x in ("north", "south"))
    assert weights_of(north) == weights_of(south) == weights_of(Path("model/model.safetensors"))
    assert Path("model/PRIVACY.md").read_text(encoding="utf-8").count("ε = 0.25") == 2


def weights_of(file):
    """The bytes of a file in the format safetensors, without its header."""
    content = file.read_bytes()
    return content[8 + int.from_bytes(content[:8], "little") :]
