"""A process has the number that JAX gives it, whatever its id at the coordinator."""

import json
import subprocess
import sys
import types
from pathlib import Path

import jax
import numpy as np
import pytest

from jdml.runtime import numbering
from tests.support.compiling import child_environment
from tests.support.renumbered import RENUMBERED
from tests.support.waiting import PATIENCE

MESSAGES = """
import os, jax, pytest
from jdml.runtime import hosts, messages, numbering, watchdog

me, _ = hosts.initialize()
own_id = int(os.environ["JDML_PROCESS_ID"])
assert me == jax.process_index() == (own_id + 1) % 3
assert hosts.initialize(process_id=own_id) == (me, 3)
assert messages.all_gather(me) == [0, 1, 2]
assert messages.run_on_rank0(jax.process_index) == 0
assert numbering.number_of_coordinator(60) == 1
with pytest.raises(OSError, match="^Process 2: .*absent"):
    messages.run_on_all_ranks(lambda: me == 2 and open("absent"))

watchdog.set_status(f"work of {me}", rare=True)
hosts.barrier("reported", timeout=None)
reports = watchdog.read_reports(messages.coordinator())
assert {k: x.what for k, x in reports.items()} == {k: f"work of {k}" for k in range(3)}
if me == 1:
    with pytest.raises(TimeoutError, match="process 1 of 3 waited 1 s; process 0, 2 did not"):
        hosts.barrier("alone", timeout=1)
hosts.barrier("last", timeout=None)
"""

TRAINING = """
import json, sys
import jdml, numpy as np, optax

me, _ = jdml.initialize()
folder, num_steps = sys.argv[1], int(sys.argv[2])


class Shard:
    position = 100 * me

    def __iter__(self):
        while True:
            self.position += 1
            yield np.full(2, self.position * (1 + me), np.float32)

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]


loss_fn = lambda w, x: ((w - x) ** 2).mean() / 2
trainer = jdml.Trainer(np.float32(0), loss_fn, optax.sgd(0.5), next(iter(Shard())))
unequal = np.arange(3 + 2 * me, dtype=np.float32) + 10 * me
rows = trainer.fit(Shard(), folder, num_steps, validation=[unequal], plot=False).rows
outputs = trainer.predict([unequal], lambda w, x: w + x).tolist()
with open(f"{folder}-{me}.json", "w") as file:
    json.dump({"val_loss": rows[-1]["val_loss"], "outputs": outputs}, file)
"""


def launch(tmp_path, script, *arguments, num_processes=2, through=RENUMBERED):
    (file := tmp_path / "script.py").write_text(script)
    command = [sys.executable, "-m", "jdml", "launch", "-n", str(num_processes), "--"]
    done = subprocess.run(
        [*command, *through, file, *arguments],
        cwd=Path(__file__).parents[2],
        env=child_environment(),
        capture_output=True,
        text=True,
        timeout=PATIENCE,
    )
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.slow
def test_messages_and_their_errors_go_by_the_number(tmp_path):
    # With two processes, a table from numbers to ids would equal its inverse.
    launch(tmp_path, MESSAGES, num_processes=3)


@pytest.mark.slow
def test_a_run_goes_on_in_each_shard_when_the_hosts_get_other_numbers(tmp_path):
    launch(tmp_path, TRAINING, tmp_path / "run", "2", through=())
    launch(tmp_path, TRAINING, tmp_path / "run", "4")
    w = 0
    for step in range(1, 5):
        w += 0.5 * (np.mean([step, 2 * (100 + step)]) - w)
    unequal = [np.arange(3), np.arange(10, 15)]
    for me in (0, 1):
        found = json.loads((tmp_path / f"run-{me}.json").read_text())
        np.testing.assert_allclose(found["outputs"], w + unequal[me], rtol=1e-6)
        assert found["val_loss"] == pytest.approx(np.mean((w - np.hstack(unequal)) ** 2) / 2)


@pytest.mark.parametrize(
    ("platforms", "is_open", "num_with_devices", "expected"),
    [
        ("tpu,cpu", False, 4, 3),
        ("cuda", True, 4, 3),
        ("cuda", False, None, 1),  # the script may still choose its devices
        ("tpu", True, 2, 1),  # two slices that do not know of each other
    ],
)
def test_the_devices_are_asked_only_if_they_can_tell(
    platforms, is_open, num_with_devices, expected, monkeypatch
):
    state = types.SimpleNamespace(process_id=1, num_processes=4)
    monkeypatch.setattr(jax.distributed, "is_initialized", lambda: True)
    monkeypatch.setattr(numbering, "connection", lambda: state)
    monkeypatch.setattr(numbering, "has_opened_devices", lambda: is_open)
    monkeypatch.setattr(jax, "config", types.SimpleNamespace(values={"jax_platforms": platforms}))
    monkeypatch.setattr(jax, "process_count", num_with_devices and (lambda: num_with_devices))
    monkeypatch.setattr(jax, "process_index", lambda: 3)
    assert numbering.this_host() == (expected, 4)
