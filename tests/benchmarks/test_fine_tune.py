"""The fine-tuning benchmarks: their tables, and very small runs."""

import json
import shutil

import numpy as np
import pytest
from safetensors.numpy import save_file

from benchmarks.fine_tune import contender, losses, step, task
from benchmarks.fine_tune.__main__ import report
from benchmarks.fine_tune.problem import Task
from benchmarks.fine_tune.worker_jdml import chain
from benchmarks.harness.driver import missing
from benchmarks.harness.namespaces import linked_workers
from jdml.models.pretrained.load import pretrained_config
from tests.support.pretrained_folder import write_model

needs_minio = pytest.mark.skipif(not shutil.which("minio"), reason="minio is not on the path")
VOCAB, WIDTH = 16, 16


def test_only_a_run_that_reaches_the_first_loss_is_compared():
    runs = [("a", 3.0, 40.0), ("b", 2.9, 25.0), ("c", 3.1, 10.0)]
    table = report([contender.Result(*run, 0.0, 0.0) for run in runs])
    assert list(table.columns[3].cells) == ["1.00 ×", "1.60 ×", "not reached"]


def test_a_contender_names_its_settings():
    program, settings = contender.parse("islands steps=8 peak=1e-3 codec=int2")
    assert program is contender.PROGRAMS["islands"]
    assert settings == {"steps": 8, "peak": 1e-3, "codec": "int2"}
    with pytest.raises(ValueError, match="peak"):
        contender.parse("islands steps=8")
    with pytest.raises(ValueError, match="exchanges in every step"):
        chain("exact every 3", np.ones(3))


@pytest.fixture(scope="module")
def pythia(tmp_path_factory):
    """A folder with a tiny random Pythia, and rows of tokens that count upwards."""
    folder, random = tmp_path_factory.mktemp("pythia"), np.random.default_rng(0)
    config = {"model_type": "gpt_neox", "vocab_size": VOCAB, "hidden_size": WIDTH}
    config |= {"intermediate_size": WIDTH, "num_hidden_layers": 1, "num_attention_heads": 2}
    config |= {"rotary_pct": 0.5, "rotary_emb_base": 100, "layer_norm_eps": 1e-5}
    (folder / "config.json").write_text(json.dumps(config))
    shapes = dict.fromkeys(["embed_out.weight", "gpt_neox.embed_in.weight"], (VOCAB, WIDTH))
    for name, shape in {
        "final_layer_norm": (WIDTH,),
        "layers.0.input_layernorm": (WIDTH,),
        "layers.0.post_attention_layernorm": (WIDTH,),
        "layers.0.attention.query_key_value": (3 * WIDTH, WIDTH),
        "layers.0.attention.dense": (WIDTH, WIDTH),
        "layers.0.mlp.dense_h_to_4h": (WIDTH, WIDTH),
        "layers.0.mlp.dense_4h_to_h": (WIDTH, WIDTH),
    }.items():
        shapes |= {f"gpt_neox.{name}.weight": shape, f"gpt_neox.{name}.bias": shape[:1]}
    weights = {name: np.float32(random.normal(0, 0.5, shape)) for name, shape in shapes.items()}
    save_file(weights, folder / "model.safetensors", {"format": "pt"})
    starts = random.integers(VOCAB, size=(task.VALID_ROWS + 200, 1))
    np.save(folder / "rows.npy", np.int32((starts + np.arange(5)) % VOCAB))
    return folder, folder / "rows.npy"


@pytest.fixture(scope="module")
def testbed(network, pythia):
    with contender.Testbed(*pythia, num_workers=2) as testbed:
        yield testbed


@pytest.mark.slow
@pytest.mark.peers
def test_both_programs_train_the_same_model(testbed):
    ours, theirs = (testbed.run(f"{x}-alone steps=20 peak=0.01", 50) for x in ("jdml", "torch"))
    assert ours.loss == pytest.approx(theirs.loss, abs=1e-4)  # sums in another order


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    [
        pytest.param("islands", marks=needs_minio),
        pytest.param("torch-diloco every=8 bits=4", marks=pytest.mark.peers),
        pytest.param(
            "gradientmail sync_every=20 fragments=2 outer_lr=1 outer_momentum=0 overlap_steps=0",
            marks=[needs_minio, pytest.mark.peers],
        ),
    ],
)
def test_two_workers_learn_over_the_links(testbed, name):
    name += " steps=60 peak=0.03"
    if absent := missing(contender.parse(name)[0].needs):
        pytest.skip(f"{absent[0]} is not installed")
    run = testbed.run(name, 50)
    assert run.loss < np.log(VOCAB) / 2  # half the loss of guessing
    assert min(run.seconds, run.cpu_seconds, run.sent_bytes) > 0


@pytest.fixture(scope="module")
def options(tmp_path_factory):
    pytest.importorskip("tokenizers")
    write_model(model := tmp_path_factory.mktemp("model"), num_layers=1)
    small = Task(model=str(model), seq_len=256, steps=8, peak=1e-2, eval_batches=2)
    return losses.Options(small, out=tmp_path_factory.mktemp("fine_tune"))


@pytest.mark.slow
def test_the_commands_exact_step_sends_every_gradient(network, options):
    chosen = step.Options(options.task, out=options.out)
    with linked_workers(2) as workers, step.started("recipe", "none", workers, chosen) as crew:
        seconds, sent = step.in_turns([crew], rounds=2)
    assert seconds.shape == (1, 2)
    assert sent.mean() >= 4 * pretrained_config(options.task.model).num_params
