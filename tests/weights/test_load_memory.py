"""Two processes load and export a model for which neither has the memory."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.compiling import child_environment

PROGRAM = """
import gc, re, resource, sys
from pathlib import Path
import jax, jax.numpy as jnp, jdml, numpy as np, optax, pytest
from jax.sharding import PartitionSpec as P
from jdml.train.saving.digest import digest_inputs

jdml.initialize()


def used(field):
    return int(re.search(rf"{field}:\\s*(\\d+)", Path("/proc/self/status").read_text())[1]) * 1024


def train_step(params, x):
    grads = jdml.grad(lambda params: sum((x @ w).mean() for w in params.values()))(params)
    return optax.apply_updates(params, grads)


def round_trip(out, rows, share):
    def create():
        return {f"w{n}": jnp.zeros((rows, 4096)) for n in range(16)}

    def filled():
        ramp = jnp.arange(rows)[:, None] - jnp.arange(4096) / 8
        return {name: ramp + n for n, name in enumerate(create())}

    def loss_fn(model, x):
        return sum(w.sum() for w in model.values()) * x.mean()

    specs = {f"w{n}": P("fsdp") if n % 2 else P(None, "fsdp") for n in range(16)}
    trainer = jdml.Trainer(create, loss_fn, optax.sgd(1), np.ones(2), mesh={"fsdp": 2}, specs=specs)
    params = jdml.sharding.init(filled, trainer.mesh, specs)
    digests, size = digest_inputs(params), 16 * rows * 4096 * 4
    with jdml.train.Checkpointer(out / "run/checkpoints") as saved:
        saved.save(0, {"params": params})
    del params, saved
    gc.collect()
    if share:
        assert not any(x.nbytes > 1e6 for x in jax.live_arrays())
        resource.setrlimit(resource.RLIMIT_DATA, (used("VmData") + int(share * size), -1))
        with pytest.raises(MemoryError):
            np.empty(size, np.uint8)
    Path("/proc/self/clear_refs").write_text("5")  # resets the peak
    before = used("VmRSS")
    trainer.load(out / "run")
    file = trainer.export(out)
    # The large weights are square, so they can be transposed. The export also copies a tensor.
    table = dict(rename={"w0": "old", "new": "w0"}, skip="old", transpose="w" if share else None)
    turned = trainer.export(out / "turned", like=file, new_names={"w0": "new"}, **table)
    del trainer
    gc.collect()
    assert digest_inputs(jdml.load(create, file)) == digests
    assert digest_inputs(jdml.load(create, turned, **table)) == digests
    trainer_peak = used("VmHWM")

    Path("/proc/self/clear_refs").write_text("5")
    step = jdml.jit(train_step, mesh={"fsdp": 2}, donate_argnums=0)
    params = step.init(lambda: jdml.load(create, turned, **table), np.ones((2, rows)))
    assert digest_inputs(params) == digests
    jdml.export(params, out / "custom")
    return (trainer_peak - before) / size, (used("VmHWM") - before) / size


round_trip(Path(sys.argv[1], "small"), 32, None)  # starts the threads, whose stacks count too
print("peaks, in models:", round_trip(Path(sys.argv[1], "large"), 4096, 0.9))
"""


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux enforces the limit")
def test_each_of_two_processes_needs_less_memory_than_the_model(tmp_path):
    (tmp_path / "program.py").write_text(PROGRAM)
    command = [sys.executable, "-m", "jdml", "launch", "-n", "2", "--", tmp_path / "program.py"]
    # Otherwise glibc keeps freed memory, which would count as used before the limit is set.
    environment = child_environment() | {"GLIBC_TUNABLES": "glibc.malloc.mmap_threshold=1048576"}
    root = Path(__file__).parents[2]
    try:
        subprocess.run([*command, tmp_path], cwd=root, env=environment, check=True, timeout=600)
    finally:
        shutil.rmtree(tmp_path)
