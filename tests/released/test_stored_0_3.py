"""What 0.3 (c5e7cc6f) has written into ``stored/0.3`` opens whole, and goes on.

It ran ``program`` and the commands below beside the model and the text of ``stored/0.2``, and each
was stopped before its end. ``expected.json`` has the results of runs without a stop.

==============  =========================================================================
sample          formats
==============  =========================================================================
``program``     ``jdml.checkpoint.1`` with each worker's residual, and ``jdml.loader.1``
``specs.json``  ``jdml.specs.1``
``tuned``       the run of a command, with ``jdml.text.1`` and ``jdml.tokenizer.1``
``exported``    ``jdml.result.1`` and ``jdml.companions.1``, of ``jdml export tuned``
``job``         ``jdml.islands.3`` in ``jdml.encrypted.1``, with ``job.key`` (``jdml.key.1``)
``home``        the job's island, with ``jdml.privacy.1``
==============  =========================================================================
"""

import json
import shutil

import jax
import numpy as np
import optax
import pytest
from jax.sharding import PartitionSpec as P
from rich.console import Console
from safetensors.numpy import load_file

from jdml import islands
from jdml.aggregate import mean_gradients
from jdml.cli.main import main
from jdml.communicate import error_feedback
from jdml.communicate.codecs import int4
from jdml.sharding import load_specs, make_mesh
from jdml.train import make_step, read_metrics, run
from tests.released.checkpoints import STORED, resuming_whole

_COMMON = "--model base --data notes.jsonl --rank 2 --steps 6 --batch 4 --seq-len 32 --samples 0"
TUNED = f"finetune {_COMMON} --out tuned --simulate 2 --keep 1 --no-best"
ISLAND = (
    f"finetune {_COMMON} --out home --simulate 2 --keep 1 --privacy.epsilon 2 --islands.store job "
    "--islands.name home --islands.every 2 --islands.delay 0 --islands.key job.key"
)
SPECS = {"up": P("fsdp", "model"), "layers": [P(None, ("data", "fsdp")), P()]}


class Loader:
    """Has the methods of PyTorch's ``StatefulDataLoader``."""

    position = 0

    def __iter__(self):
        while True:
            self.position += 1
            yield np.cos(self.position * np.arange(32, dtype=np.float32)).reshape(4, 8)

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]


def program(folder):
    def loss_fn(params, batch, key):
        return ((params["w"] - batch) ** 2).mean(), {}

    tx = optax.chain(mean_gradients("data", error_feedback(int4())), optax.sgd(1.0, momentum=0.9))
    step = make_step(loss_fn, tx, make_mesh({"data": 2}, devices=jax.devices()[:2]))
    params = {"w": np.linspace(-1, 1, 8, dtype=np.float32)}
    return run(step, params, Loader(), folder, 6, console=Console(quiet=True))


def expected(name):
    return json.loads((STORED / "0.3/expected.json").read_text("utf-8"))[name]


@pytest.fixture
def samples(among_inputs):
    shutil.copytree(STORED / "0.3", ".", dirs_exist_ok=True)


def jdml(line):
    main(line.split())


def test_specs_are_read():
    params = jax.tree.map(lambda _: np.zeros((8, 8)), SPECS)
    assert load_specs(STORED / "0.3/specs.json", params) == SPECS


def test_a_program_goes_on_with_its_residuals_and_its_loader(samples):
    assert len(read_metrics("program/metrics.jsonl")) == 4
    with resuming_whole("program") as restored:
        rows = program("program").rows
    loader = Loader()
    loader.position = 4
    expected_loss = ((restored["params/w"] - next(iter(loader))) ** 2).mean()
    assert rows[4]["loss"] == pytest.approx(expected_loss, rel=1e-5)


def test_an_encrypted_job_is_shown_and_verified(samples, capsys):
    jdml("islands status job --json --key job.key")
    shown = json.loads(capsys.readouterr().out)
    assert (shown["round"], shown["num_rounds"], shown["version"]) == (1, 3, "0.3.0")
    jdml("islands verify job --key job.key")
    assert "replayed" in capsys.readouterr().out
    job = islands.Job.open("job", key="job.key")
    assert (job.spec["format"], job.newest().digest) == ("jdml.islands.3", expected("job"))


@pytest.mark.slow
@pytest.mark.never_sampled
def test_a_fine_tuning_is_exported_and_goes_on(samples):
    before = load_file("exported/model.safetensors")
    jdml("export tuned --model base --out exported")  # replaces the earlier export
    for name, weights in load_file("exported/model.safetensors").items():
        np.testing.assert_allclose(weights, before[name], atol=1e-6)  # the adapters are merged
    with resuming_whole("tuned"):
        jdml(TUNED)
    losses = [row["loss"] for row in read_metrics("tuned/metrics.jsonl")]
    # Another processor may round differently; the losses of other batches differ by 1e-3 and more.
    np.testing.assert_allclose(losses[:5], expected("tuned")[:5], atol=1e-4)


@pytest.mark.slow
@pytest.mark.never_sampled
def test_a_private_island_goes_on_with_its_spent_budget(samples):
    with resuming_whole("home"):
        jdml(ISLAND)
    spent = [row["epsilon"] for row in read_metrics("home/metrics.jsonl")]
    np.testing.assert_allclose(spent, expected("home"), rtol=1e-6)
    jdml("islands verify job --key job.key")
    assert islands.Job.open("job", key="job.key").newest_record().step == 6
