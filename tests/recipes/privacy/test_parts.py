"""The refusals and the documents of a private run, without training."""

import dataclasses
import json

import jax
import numpy as np
import pytest

from jdml.islands.job.records import Settled
from jdml.recipes.data.documents import TokenizedDataset
from jdml.recipes.finetune import FinetuneOptions
from jdml.recipes.options import parse
from jdml.recipes.pretrain import PretrainOptions
from jdml.recipes.privacy.documents import PrivateBatches, PrivateDataset
from jdml.recipes.privacy.extension import needed_for
from jdml.recipes.privacy.statement import guarantee_of_job, promise
from jdml.text import prepare_documents, read_documents
from jdml.train import PoissonSampler
from jdml.train.privacy.terms import DPConfig
from tests.islands.stored_job import rewrite, stored_job
from tests.support.pretrained_folder import byte_tokenizer

TERMS = DPConfig(1.0, 1e-5, 0.1, 10, 1000, 10.0, 0.0)


@pytest.mark.slow
@pytest.mark.parametrize(
    "given",
    [
        *("--long split", "--mix 1 2 --data a b", "--holdout-from end", "--best", "--compare"),
        *(
            "--wandb x",
            "--early-stopping 2",
            "--if-not-finite back",
            "--if-not-finite skip",
            "--mesh.stage 2",
        ),
        *("--fsdp-codec int8 --mesh.fsdp 2", "--mesh.expert 2", "--mesh.auto"),
    ],
)
def test_what_is_not_covered_is_refused_by_name(given, capsys):
    kind = PretrainOptions if given == "--compare" else FinetuneOptions
    parse(kind, given.split())
    with pytest.raises(SystemExit):
        parse(kind, [*given.split(), "--privacy.epsilon", "8"])
    assert capsys.readouterr().err.startswith(given.split()[0])


def test_the_epsilon_of_any_number_of_steps_is_named():
    terms = dataclasses.replace(TERMS, batch=100, cut_probability=1e-9)
    named = [needed_for(terms, steps).split(",") for steps in (100, 10**4, 10**12)]
    assert [len(x) for x in named] == [1, 2, 2]  # whether the run can have it
    few, many, most = (float(x[0].split()[1]) for x in named)
    assert 0 <= few - terms.epsilon_after(100) < 0.01
    assert few < many < 100 < most < np.inf


@pytest.mark.parametrize("second_start", ["private", "lost", "all lost", b"{", b'{"pid": 1}'])
def test_a_job_is_called_private_only_if_every_start_is_known_to_be(second_start, tmp_path):
    job = stored_job(tmp_path / "job")
    rewrite(job, 5, settled={"fast": Settled(1, 5, "accepted"), "slow": Settled(2, 5, "accepted")})
    for start, epsilon in {"fast/1": 1, "slow/1": 2, "slow/2": 8}.items():
        declared = {"privacy": {"epsilon": epsilon, "delta": 1e-5}}
        job.store.put(f"lives/{start}.json", json.dumps(declared).encode())
    if second_start == "lost":
        job.store.delete("lives/slow/2.json")
    elif second_start == "all lost":
        job.store.remove("lives/slow")
    elif second_start != "private":
        job.store.put("lives/slow/2.json", second_start)
    first, *of_islands = promise(guarantee_of_job(job, 5))
    if second_start == "private":
        assert "model is differentially private with ε = 9 and δ = 2e-05" in first
    else:
        assert first.startswith(
            "No privacy is promised for this model. It includes updates from slow"
        )
        assert len(of_islands) == 1


def text_of(folder, *sources):
    folder.mkdir()
    parts = []
    for number, texts in enumerate(sources):
        file = folder / f"{number}.jsonl"
        file.write_text("\n".join(json.dumps({"text": x}) for x in texts))
        parts.append(prepare_documents(read_documents(file), byte_tokenizer(), 8, folder / "ids"))
    return PrivateDataset.of(
        TokenizedDataset(byte_tokenizer(), parts, parts, [], 8, list(range(len(parts))))
    )


def test_each_row_of_a_sample_is_one_drawn_document(tmp_path):
    texts = [str(n * n) for n in range(1, 41)]
    text = text_of(tmp_path / "text", texts[:15], texts[15:])
    same, sampler = (PoissonSampler(np.arange(40), 20, insecure_seed=0) for _ in range(2))
    sharding = jax.sharding.make_single_device_sharding(jax.devices()[0])
    rows, present = jax.device_get(next(PrivateBatches(text, sampler, sharding)))
    numbers, expected = next(same)
    np.testing.assert_array_equal(present, expected)
    for number, is_present, ids, weights in zip(
        numbers, present, rows["inputs"], rows["weights"], strict=True
    ):
        assert text.tokenizer.decode(ids[weights > 0]) == (texts[number] if is_present else "")
    for name, sources in {"twice": [texts, texts], "few": [texts[:3]]}.items():
        with pytest.raises(ValueError, match=r"--privacy\.epsilon"):
            text_of(tmp_path / name, *sources)
