"""``Trainer(fsdp_codec=)``: the bytes sent, the log messages, and the rejected options."""

import json
import subprocess
import sys
from pathlib import Path

import jax
import numpy as np
import optax
import pytest
from flax import nnx
from rich.console import Console

import jdml
from jdml.aggregate import mean_gradients
from jdml.communicate import compress_fsdp
from jdml.communicate.codecs import int8, top_k
from jdml.sharding import collectives, presets
from jdml.train import Privacy
from tests.support.compiling import child_environment
from tests.support.sharded import verify_split

IMAGES = np.random.default_rng(0).normal(size=(16, 8, 8, 16)).astype(np.float32)
SGD = optax.sgd(0.1)


class Net(nnx.Module):
    """Its statistics and its dropout are those of the whole batch."""

    def __init__(self):
        rngs, normal = nnx.Rngs(0), nnx.initializers.normal(0.1)
        self.conv = nnx.Conv(16, 64, (3, 3), use_bias=False, kernel_init=normal, rngs=rngs)
        self.positions = nnx.Param(np.zeros((8, 8, 64), np.float32))
        self.norm = nnx.BatchNorm(64, rngs=rngs)
        self.dropout = nnx.Dropout(0.2, rngs=rngs)
        self.head = nnx.Linear(64, 64, use_bias=False, kernel_init=normal, rngs=rngs)

    def __call__(self, x):
        return self.head(self.dropout(nnx.tanh(self.norm(self.conv(x) + self.positions[...]))))


def loss_fn(model, x):
    return ((model(x)[..., :16] - x) ** 2).mean()


def make(optimizer=SGD, **options):
    options = {"fsdp_codec": int8(), "console": Console(quiet=True)} | options
    return jdml.Trainer(Net, loss_fn, optimizer, IMAGES, **options)


def test_a_planned_step_is_quantized_verified_and_explained():
    trainer = make(devices=jax.devices()[:4], frozen="head")
    assert trainer.mesh.shape["fsdp"] == 4
    line = trainer.explain().lines[-1]
    assert line.startswith("FSDP sends 2 of 5 weights through int8();")
    assert line.endswith("positions")
    sent = [x.kind for x in collectives(trainer.lower().compile(), trainer.mesh) if x.dtype == "u8"]
    assert sorted(sent) == ["all-gather", "all-gather", "all-to-all"]  # the head has no gradient

    result = verify_split(trainer, IMAGES)
    assert result
    assert "the codec then changes a gradient" in str(result)
    # int8 rounds normal numbers by 0.7 %, in both weights and in the gradient.
    assert 0.002 < result.codec_errors["conv/kernel"] < 0.03
    first, second = (trainer.step(IMAGES)["loss"] for _ in range(2))
    assert second < first


PROGRAM = """
import json, sys
from pathlib import Path
import jax
jax.config.update("jax_num_cpu_devices", 1)
import jdml, numpy as np, optax
from jdml.communicate.codecs import int8
from jdml.sharding import bytes_per_axis, collectives, to_host

me, random = jdml.initialize().process_id, np.random.default_rng(0)
w, x = (random.normal(size=(rows, 512)).astype("f4") for rows in (512, 1024))
gradient, results = x.T @ (x @ w), {}
loss_fn = lambda w, x: ((x @ w) ** 2).sum() / 2
for name, codec in {"exact": None, "int8": int8()}.items():
    trainer = jdml.Trainer(w, loss_fn, optax.sgd(1.0), x, mesh={"fsdp": 2}, fsdp_codec=codec)
    sent = bytes_per_axis(collectives(trainer.lower().compile(), trainer.mesh))
    trainer.step(x)
    error = np.linalg.norm(w - to_host(trainer.model) - gradient) / np.linalg.norm(gradient)
    results[name] = {"sent": sum(sent.values()) / w.size, "error": float(error)}
Path(sys.argv[1], f"{me}.json").write_text(json.dumps(results))
"""


@pytest.mark.slow
def test_two_processes_send_half_of_the_weight_and_half_of_its_gradient(tmp_path):
    (tmp_path / "program.py").write_text(PROGRAM)
    command = [sys.executable, "-m", "jdml", "launch", "-n", "2", "--", tmp_path / "program.py"]
    done = subprocess.run(
        [*command, tmp_path],
        cwd=Path(__file__).parents[3],
        env=child_environment(),
        capture_output=True,
        text=True,
        timeout=600,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    exact, coded = json.loads((tmp_path / "1.json").read_text()).values()
    # The loss adds a few bytes. With XLA's all-reduce, an exact step would send 6 for an element.
    assert exact["sent"] == pytest.approx(4, rel=1e-3)
    assert coded["sent"] == pytest.approx(1 + 4 / 256, rel=1e-3)
    assert exact["error"] < 1e-5  # float32
    assert coded["error"] < 0.014  # 0.7 % for the weight, and at most as much for the gradient


WRONG = {
    "expected a dense codec": {"fsdp_codec": top_k(0.1)},
    "needs an axis 'fsdp'": {"mesh": {"data": 8}},
    "mesh={'data': 2, 'fsdp': -1}": {"optimizer": optax.chain(mean_gradients("data"), SGD)},
    "no weight is sharded": {"mesh": {"fsdp": 8}, "specs": jax.P()},
    "does not work with privacy": {"privacy": Privacy(1, 1, 8)},
    "have a codec already": {"rules": compress_fsdp(presets.fsdp(), int8())},
}


@pytest.mark.parametrize("message", WRONG)
def test_a_codec_that_cannot_work_is_refused(message):
    with pytest.raises(ValueError, match=message):
        make(**WRONG[message])


def test_one_device_runs_without_the_codec_and_says_so():
    with pytest.warns(UserWarning, match="fsdp_codec is unused"):
        trainer = make(devices=jax.devices()[:1])
    assert "fsdp_codec is unused" in str(trainer.explain())
