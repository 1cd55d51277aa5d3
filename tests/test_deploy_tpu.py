"""``deploy/tpu.sh`` on two local hosts. ``JDML_TEST_BASH`` names another bash, such as 3.2."""

import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

from tests.support import local_tpus
from tests.support.waiting import PATIENCE, wait_until

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the hosts run Linux")

ROOT = Path(__file__).parents[1]
UNTIL_IT_ENDS = {"START_SECONDS": str(PATIENCE)}

SAVES_WHEN_ALLOWED = """
import os, signal, sys, time
def save(*_):
    while not os.path.exists(sys.argv[1]):
        time.sleep(0.05)
    sys.exit(75)
signal.signal(signal.SIGTERM, save)
print("training")
time.sleep(600)
"""
TRAINS = """
import os, time
import jdml, numpy as np, optax
from flax import nnx

x = np.random.default_rng(0).normal(size=(8, 4)).astype("float32")
create = lambda: nnx.Linear(4, 4, use_bias=False, kernel_init=nnx.initializers.zeros,
                            rngs=nnx.Rngs(0))
trainer = jdml.Trainer(create, lambda m, x: ((m(x) - x) ** 2).mean(), optax.sgd(1e-3), x)

def report(trainer):
    print("training")
    time.sleep(0.1)

trainer.fit([x], os.environ["OUT"], int(os.environ["STEPS"]), on_evaluation=report, eval_every=1,
            plot=False)
np.savez("result.npz", x=x, kernel=trainer.model.kernel[...], step=trainer.step_number)
"""


def write(folder, files):
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


class Tpus:
    """Calls the script of a small clone, from a project's folder."""

    def __init__(self, folder):
        self.cloud, self.clone = folder / "cloud", folder / "clone"
        self.project = folder / "my project"
        self.hosts = [self.cloud / "host-0", self.cloud / "host-1"]
        self.variables = local_tpus.set_up(self.cloud) | {"START_SECONDS": "0"}
        shutil.copytree(ROOT / "deploy", self.clone / "deploy")
        write(self.clone, {"constraints/python-3.14.txt": ""})
        write(self.project, {"saves.py": SAVES_WHEN_ALLOWED})

    def __call__(self, *words, status=0, **variables):
        done = subprocess.run(
            [os.environ.get("JDML_TEST_BASH", "bash"), self.clone / "deploy/tpu.sh", *words],
            env=self.variables | variables,
            cwd=self.project,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=PATIENCE,
        )
        assert done.returncode == status, done.stdout + done.stderr
        return done.stdout + done.stderr

    def logs(self):
        return [(host / "jdml/run.log").read_text() for host in self.hosts]

    def wait_for_training(self):
        def has_ended():
            return any((host / "jdml/run.status").exists() for host in self.hosts)

        wait_until(lambda: has_ended() or all("training\n" in log for log in self.logs()))
        assert not has_ended(), self.logs()

    def preempt(self):
        subprocess.run([self.cloud / "bin/preempt"], check=True)


@pytest.fixture
def tpus(tmp_path):
    tpus = Tpus(tmp_path)
    yield tpus
    tpus.preempt()


def test_create(tpus):
    tpus("create")
    assert tpus("state") == tpus("wait") == "ACTIVE\n"
    tpus("delete")
    tpus("create", "--autocheckpoint-enabled", SLICES="2", SPOT="1", TYPE="v6e-8")
    tpus("delete")
    tpus("create", "--type=v5p", "--topology=2x2x2", VERSION="mine")
    create = "compute tpus queued-resources create run"
    assert [call for call in (tpus.cloud / "calls").read_text().splitlines() if create in call] == [
        f"{create} --accelerator-type=v5litepod-16 --runtime-version=v2-alpha-tpuv5-lite "
        "--node-id=run --zone=zone",
        f"alpha {create} --accelerator-type=v6e-8 --runtime-version=v2-alpha-tpuv6e "
        "--node-count=2 --node-prefix=run --spot --zone=zone --autocheckpoint-enabled",
        f"alpha {create} --runtime-version=mine --node-id=run --zone=zone "
        "--type=v5p --topology=2x2x2",
    ]


@pytest.mark.parametrize(
    ("value", "is_spot"), [("0", False), ("False", False), ("", False), ("YES", True)]
)
def test_spot_is_requested_only_by_a_yes(tpus, value, is_spot):
    tpus("create", SPOT=value)
    assert ("--spot" in (tpus.cloud / "calls").read_text()) == is_spot


def test_create_after_a_preemption_asks_for_delete(tpus):
    tpus("create")
    assert "tpu.sh delete" not in tpus("create", status=1)
    tpus.preempt()
    assert "tpu.sh delete" in tpus("create", status=1)


def test_invalid_input_does_not_reach_gcloud(tpus):
    for words, variables, status, remedy in [
        ("", {}, 2, "deploy/tpu.sh install"),
        ("create", {"ZONE": ""}, 1, "ZONE: is not set"),
        ("create", {"TYPE": "tpu7x-8"}, 2, "Compute Engine"),
        ("create", {"TYPE": "other-8"}, 1, "VERSION"),
        ("create", {"SLICES": "two"}, 2, "whole number"),
        ("create", {"SPOT": "maybe"}, 2, "SPOT must be 1"),
        ("create --project=mine", {}, 2, "CLOUDSDK_CORE_PROJECT"),
        ("delete other", {}, 2, "no arguments"),
        ("delete", {"VMS": "a"}, 2, "unset VMS"),
        ("install missing", {}, 2, "existing folder"),
        ("install --env TOKEN", {}, 2, "export it"),
        ("run --env TOKEN saves.py", {}, 2, "export it"),
        ("run", {}, 2, "needs a program"),
    ]:
        assert remedy in tpus(*words.split(), status=status, **variables)
    assert not (tpus.cloud / "calls").exists()


@pytest.mark.slow
def test_install_copies_the_project_and_keeps_its_output(tpus):
    copied = {"pyproject.toml": "[project]", "requirements.txt": "", ".gitignore": "data"}
    write(tpus.project, copied | dict.fromkeys(["data/x", ".env", "env/pyvenv.cfg"], ""))
    tpus("create")
    assert "ssh-add ~/.ssh/google" in tpus("install", ".", status=1, AGENT_LACKS_KEY="1")
    tpus("install", ".", "--with", "no-such-package", status=1)
    assert "has failed" in tpus("run", "saves.py", status=1)
    home = tpus.hosts[0]
    write(home, {"jdml-project/output": ""})
    (tpus.project / "saves.py").unlink()
    tpus("install", "--with=wandb >= 0.18", ".", "--extra", "train")
    assert set(os.listdir(home / "jdml-project")) == {*copied, ".copied-files", "output"}
    assert set(os.listdir(home)) == {"calls", "jdml", "jdml-project"}
    wanted = "jdml[tpu] wandb >= 0.18 --extra=train -r pyproject.toml -r requirements.txt\n"
    assert (home / "calls").read_text().endswith(wanted)


@pytest.mark.slow
def test_variables_and_arguments_arrive_and_a_secret_leaves_no_trace(tpus):
    text = '~ it\'s  "é€" $HOME \\ & `a`\n'
    check = f"assert (env['TOKEN'], env['A'], argv[1:]) == {('hidden' + text, 'b=c', [text, ''])}"
    write(tpus.project, {"check.py": f"from os import environ as env; from sys import *; {check}"})
    tpus("create")
    tpus("install", ".")
    words = ["run", "--env", "TOKEN", "--env=A=b=c", "check.py", text, ""]
    output = tpus(*words, TOKEN="hidden" + text, SHELLOPTS="xtrace", **UNTIL_IT_ENDS)
    assert "hidden" not in output
    files = [file for file in tpus.cloud.rglob("*") if file.is_file()]
    assert {file.name for file in files if b"hidden" in file.read_bytes()} == {"check.py"}
    assert tpus("status").count("finished: exit status 0") == 2
    assert "enable-linger" in (tpus.hosts[1] / "calls").read_text()


@pytest.mark.slow
def test_all_hosts_get_one_hash_seed(tpus):
    write(tpus.project, {"seed.py": "import os; print(os.getenv('PYTHONHASHSEED'))"})
    tpus("create")
    tpus("install", ".")
    for options, seed in [([], "0"), (["--env=PYTHONHASHSEED=7"], "7")]:
        tpus("run", *options, "seed.py", PYTHONHASHSEED="", **UNTIL_IT_ENDS)
        assert [log.split()[-1] for log in tpus.logs()] == [seed, seed]


@pytest.mark.slow
def test_run_fails_if_one_host_cannot_start(tpus):
    tpus("create")
    tpus("install", ".")
    assert "has no missing.py" in tpus("run", "missing.py", status=1)
    write(tpus.hosts[0], {"jdml-project/saves.py": "import missing"})
    write(tpus.hosts[1], {"jdml-project/saves.py": ""})
    output = tpus("run", "saves.py", status=1, **UNTIL_IT_ENDS)
    assert "[host-0] | ModuleNotFoundError" in output
    output = tpus("status", status=1)
    assert "[host-0] failed: exit status 1" in output
    assert "[host-1] finished" in output


@pytest.mark.slow
@pytest.mark.parametrize("variables", [{}, {"VMS": "host-0\nhost-1", "NAME": ""}])
def test_stop_waits_for_a_script_of_the_last_commit(tpus, variables):
    write(tpus.clone, {"saves.py": SAVES_WHEN_ALLOWED})
    commit = "git init -q && git add . && git -c user.name=a -c user.email=a@b commit -qm a"
    subprocess.run(commit, shell=True, cwd=tpus.clone, env=tpus.variables, check=True)
    write(tpus.clone, {"saves.py": "not committed"})
    tpus("create")
    tpus.variables |= variables
    tpus("install")
    tpus("run", "saves.py", tpus.cloud / "allowed")
    tpus.wait_for_training()
    assert "A run is in progress" in tpus("run", "jdml", "train", status=1)
    assert "may be saving" in tpus("stop", status=1, STOP_SECONDS="0")
    (tpus.cloud / "allowed").touch()
    tpus("stop")
    assert tpus("status", status=75).count("exit status 75") == 2
    tpus("run", "saves.py", "never")
    wait_until(lambda: [log.count("UTC =====\ntraining\n") for log in tpus.logs()] == [2, 2])
    assert tpus("stop", "--force").count("terminated") == 2
    assert "[host-1] training\n" in tpus("last")


@pytest.mark.slow
def test_a_folder_and_a_process_of_the_user_are_left_alone(tpus):
    tpus("create")
    with subprocess.Popen(["sleep", "600"]) as other:
        try:
            write(tpus.hosts[0], {"jdml/run.pid": str(other.pid)})
            assert "was not made by this script" in tpus("install", status=1)
            assert tpus("stop") == "No run is in progress.\n"
        finally:
            other.kill()
    assert (os.listdir(tpus.hosts[0] / "jdml"), other.returncode) == (["run.pid"], -signal.SIGKILL)


@pytest.mark.slow
def test_training_stops_with_a_checkpoint_and_resumes_on_new_hosts(tpus):
    write(tpus.project, {"train.py": TRAINS})
    run = ["run", "--env", f"OUT={tpus.cloud}/bucket", "--env", "STEPS", "train.py"]
    result = tpus.hosts[1] / "jdml-project/result.npz"
    tpus("create", SPOT="1")
    tpus("install", ".")
    tpus(*run, STEPS="100000")
    tpus.wait_for_training()
    assert tpus("status", status=3) == "[host-0] running\n[host-1] running\n"
    assert tpus("stop").count("exit status 75") == 2
    with np.load(result) as arrays:
        steps = int(arrays["step"]) + 3

    tpus.preempt()
    assert "preempted" in tpus("status", status=1)
    tpus("delete")
    tpus("create", SPOT="1")
    tpus("install", ".")
    assert tpus(*run, STEPS=str(steps), **UNTIL_IT_ENDS).count("exit status 0") == 2
    assert f"resumed at step {steps - 3} " in tpus.logs()[0], tpus.logs()
    with np.load(result) as arrays:
        x, kernel = arrays["x"], np.zeros((4, 4))
        for _ in range(steps):
            kernel -= 1e-3 * 2 * x.T @ (x @ kernel - x) / x.size
        np.testing.assert_allclose(arrays["kernel"], kernel, atol=1e-6)  # float32's rounding
