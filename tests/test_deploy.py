"""The scripts of ``deploy/`` with stand-ins for the programs of clusters."""

import os
import re
import shutil
import signal
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from jdml.train import DIVERGED, STOPPED
from tests.support.waiting import PATIENCE, wait_until

ROOT = Path(__file__).parents[1]
DEPLOY = ROOT / "deploy"

FLAGS = {
    "create": "zone accelerator-type runtime-version node-id node-count node-prefix spot",
    "describe": "zone format",
    "ssh": "zone node worker command",
    "scp": "zone node worker",
    "delete": "zone force quiet",
}
"""Some of each command's flags in the reference of ``gcloud compute tpus queued-resources``."""

GCLOUD = """#!/bin/bash
printf '%s\\n' "$*" >>"$LOG"
export HOME=$HOSTS
if [ "$2" = ssh ]; then export HOME=$HOSTS/$3 && cd && exec bash -c "${5#--command=}"; fi
if [ "$2" = scp ]; then exec cp "$3" "$HOSTS/${4%:}"; fi
case "$4" in
ssh)
  for word; do
    if [[ $word == --command=* ]]; then cd && exec bash -c "${word#--command=}"; fi
  done
  ;;
scp) cp "$5" "$HOME" ;;
esac
"""
CURL = """#!/bin/bash
cat <<'END'
mkdir -p ~/.local/bin
printf '#!/bin/bash\\necho uv $* >>$LOG' >~/.local/bin/uv
chmod +x ~/.local/bin/uv
END
"""

SRUN = """#!/bin/bash
set -m # the task gets a process group
"$@" &
if [ -n "$SIGNAL" ]; then
  until [ -s "$LOG" ]; do sleep 0.05; done
  if [ -d /proc/$! ]; then # until the task has set its last trap, that of signal 15
    until (( 0x$(awk '/^SigCgt/ {print $2}' /proc/$!/status) >> 14 & 1 )); do sleep 0.01; done
  else
    sleep 0.1
  fi
  kill -"$SIGNAL" -- "${WITH_CHILDREN:+-}$!"
  if [ -n "$JOB_ENDS" ]; then kill -TERM $PPID; fi
fi
wait $!
status=$?
kill -KILL -- -$! 2>/dev/null # whatever outlives the task
exit $status
"""
TRAIN_LONG = f"""#!{sys.executable} -IS
import os, signal, sys, time
def say(word):
    with open(os.environ["LOG"], "a") as log:
        print(word, file=log)
def save(*_):
    signal.signal(signal.SIGTERM, signal.SIG_DFL)  # a second signal ends it, as it does a run
    time.sleep(0.7)
    say("saved")
    sys.exit({STOPPED})
signal.signal(signal.SIGTERM, save)
say("training")
time.sleep(600)
"""


def program(folder, name, text):
    file = folder / name
    file.write_text(text, encoding="utf-8")
    file.chmod(0o755)


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    """Runs a script of ``deploy/``; ``log`` contains the calls of the stand-ins."""
    programs, hosts = tmp_path / "bin", tmp_path / "hosts"
    programs.mkdir()
    hosts.mkdir()
    program(programs, "gcloud", GCLOUD)
    program(programs, "curl", CURL)
    program(programs, "srun", SRUN)
    program(programs, "train", '#!/bin/bash\necho "train $*" >>"$LOG"\nexit "$STATUS"\n')
    program(programs, "train-long", TRAIN_LONG)
    program(programs, "scontrol", '#!/bin/bash\necho "scontrol $*" >>"$LOG"\n')
    log = tmp_path / "log"
    environment = os.environ | {
        "PATH": f"{programs}:{os.environ['PATH']}",
        "LOG": str(log),
        "HOSTS": str(hosts),
        "NAME": "run",
        "ZONE": "zone",
        "TYPE": "v5litepod-16",
        "SLURM_JOB_ID": "7",
    }

    def call(*command, **changes):
        log.write_text("")
        done = subprocess.run(
            ["bash", *command],
            env=environment | changes,
            cwd=ROOT,
            capture_output=True,
            text=True,
            timeout=PATIENCE,
        )
        return done, log.read_text().splitlines()

    call.hosts, call.programs = hosts, programs
    return call


@pytest.mark.parametrize("status", [0, 1, 2, STOPPED, DIVERGED])
def test_slurm_starts_a_run_again_only_if_it_was_stopped(cluster, status):
    script = str(DEPLOY / "slurm.sh")
    done, log = cluster(script, "file.py", "--out", "a  b", STATUS=str(status), PYTHON="train")
    assert done.returncode == status
    assert log == ["train file.py --out a  b"] + ["scontrol requeue 7"] * (status == STOPPED)


@pytest.mark.quick("TERM-*")
@pytest.mark.parametrize("children", ["", "too"])
@pytest.mark.parametrize("name", ["USR1", "TERM"])
def test_slurm_lets_a_run_save_at_its_time_limit_and_when_preempted(cluster, name, children):
    script = str(DEPLOY / "slurm.sh")
    done, log = cluster(script, "file.py", PYTHON="train-long", SIGNAL=name, WITH_CHILDREN=children)
    assert done.returncode == STOPPED
    assert log == ["training", "saved", "scontrol requeue 7"]


def test_slurm_lets_a_cancelled_run_save_and_does_not_queue_it_again(cluster):
    script = str(DEPLOY / "slurm.sh")
    done, log = cluster(script, "file.py", PYTHON="train-long", SIGNAL="TERM", JOB_ENDS="1")
    assert (done.returncode, log) == (STOPPED, ["training", "saved"])


def test_slurm_gives_each_process_several_cpus(cluster):
    script = DEPLOY / "slurm.sh"
    assert "\n#SBATCH --cpus-per-task=8\n" in script.read_text()
    done, _ = cluster(script, "SRUN_CPUS_PER_TASK", PYTHON="printenv", SLURM_CPUS_PER_TASK="6")
    assert done.stdout == "6\n"


def test_tpu_commands(cluster):
    script = str(DEPLOY / "tpu.sh")
    calls = []
    for changes, nodes in (
        ({}, "--node-id=run"),
        ({"SLICES": "2", "SPOT": "1"}, "--node-count=2 --node-prefix=run --spot"),
    ):
        done, log = cluster(script, "create", **changes)
        assert done.returncode == 0, done.stderr
        assert log == [
            "compute tpus queued-resources create run --accelerator-type=v5litepod-16 "
            f"--runtime-version=v2-alpha-tpuv5-lite {nodes} --zone=zone"
        ]
        calls += log
    calls += cluster(script, "state")[1] + cluster(script, "delete")[1]
    for call in calls:
        words = call.split()
        used = {word[2:].partition("=")[0] for word in words if word.startswith("--")}
        assert used <= set(FLAGS[words[3]].split()), call
    done, log = cluster(script, "create", ZONE="")
    assert (done.returncode, log) == (1, [])
    assert "ZONE: is not set" in done.stderr
    done, log = cluster(script)
    assert (done.returncode, log) == (2, [])
    assert "deploy/tpu.sh install" in done.stderr


def test_the_runtime_version_follows_the_type(cluster):
    script = str(DEPLOY / "tpu.sh")
    assert "version=v2-alpha-tpuv6e " in cluster(script, "create", TYPE="v6e-8")[1][0]
    assert "version=mine " in cluster(script, "create", VERSION="mine")[1][0]
    for kind, said in (("tpu7x-8", "Compute Engine"), ("other-8", "VERSION")):
        done, log = cluster(script, "create", TYPE=kind)
        assert done.returncode
        assert not log
        assert said in done.stderr


@pytest.mark.slow
@pytest.mark.skipif(not (ROOT / ".git").exists(), reason="copies the last commit")
def test_tpu_vms_of_compute_engine(cluster):
    script, settings = str(DEPLOY / "tpu.sh"), {"VMS": "a\nb", "NAME": ""}
    for name in "ab":
        (cluster.hosts / name).mkdir()
    done, _ = cluster(script, "install", **settings)
    assert done.returncode == 0, done.stderr
    assert all((cluster.hosts / name / "jdml/pyproject.toml").is_file() for name in "ab")
    shutil.rmtree(cluster.hosts / "a/jdml")
    done, _ = cluster(script, "stop", **settings)  # fails on one VM, and still reaches the other
    assert (done.returncode, done.stdout) == (1, "No run is in progress.\n")
    done, log = cluster(script, "delete", **settings)
    assert (done.returncode, log) == (2, [])


@pytest.mark.slow
@pytest.mark.skipif(not (ROOT / ".git").exists(), reason="copies the last commit")
def test_tpu_hosts(cluster):
    script, home = str(DEPLOY / "tpu.sh"), cluster.hosts
    done, log = cluster(script, "install")
    assert done.returncode == 0, done.stderr
    assert (home / "jdml" / "pyproject.toml").is_file()
    assert sorted(os.listdir(home)) == [".local", "jdml"]
    assert [line.split()[:3] for line in log if line.startswith("uv")] == [
        ["uv", "venv", "--allow-existing"],
        ["uv", "pip", "install"],
    ]
    # The script continues after the connection is closed, and receives SIGTERM.
    programs = home / "jdml" / ".venv" / "bin"
    programs.mkdir(parents=True)
    stand_in = 'trap "echo saved; exit 75" TERM\necho "$PWD $2"\nwhile :; do sleep 0.05; done\n'
    program(programs, "python", f"#!/bin/bash\n{stand_in}")
    assert cluster(script, "run", "train.py", "a  b")[0].returncode == 0
    output = home / "jdml" / "run.log"
    wait_until(lambda: output.exists() and output.read_text() == f"{home}/jdml a  b\n")
    assert "A run is in progress" in cluster(script, "run", "train.py")[0].stderr
    assert cluster(script, "stop")[0].returncode == 0
    wait_until(lambda: output.read_text().endswith("saved\n"))
    # Another run keeps the earlier output.
    wait_until(lambda: cluster(script, "run", "jdml", "train")[0].returncode == 0)
    wait_until(lambda: output.read_text().endswith(f"saved\n{home}/jdml jdml\n"))  # -m jdml
    assert cluster(script, "stop")[0].returncode == 0


@pytest.mark.slow
@pytest.mark.skipif(not (ROOT / ".git").exists(), reason="copies the last commit")
def test_tpu_leaves_a_folder_and_a_process_of_the_user_alone(cluster):
    script, folder = str(DEPLOY / "tpu.sh"), cluster.hosts / "jdml"
    folder.mkdir()
    (folder / "README.md").write_text("precious")
    done, _ = cluster(script, "install")
    assert (done.returncode, (folder / "README.md").read_text()) == (1, "precious")
    assert "was not made by this script" in done.stderr
    with subprocess.Popen(["sleep", "600"]) as other:
        (folder / "run.pid").write_text(f"{other.pid}\n")
        done, _ = cluster(script, "stop")
        other.kill()
    assert (done.stdout, other.returncode) == ("No run is in progress.\n", -signal.SIGKILL)


@pytest.mark.parametrize(("command", "flags"), [("log", "-n 100 -F"), ("last", "-n 100")])
def test_tpu_shows_the_output_of_all_hosts(cluster, command, flags):
    program(cluster.programs, "tail", '#!/bin/bash\necho "$*"\n')
    program(cluster.programs, "hostname", "#!/bin/bash\necho w-3\n")
    done, (call,) = cluster(str(DEPLOY / "tpu.sh"), command)
    assert "--node=all --worker=all" in call
    assert done.stdout == f"[w-3] {flags} jdml/run.log\n"


def test_the_image():
    """It is not built here; its extras exist, and it leaves out what Git does."""
    text = (DEPLOY / "Dockerfile").read_text(encoding="utf-8")
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    page = (ROOT / "docs/clusters.md").read_text(encoding="utf-8")
    accelerators = set(re.findall(r"ACCELERATOR=(\w+)", text + page))
    others = re.search(r"\.\[\$\{ACCELERATOR\},(.*)\]", text)[1].split(",")
    assert accelerators == {"cuda", "tpu"}
    assert {*accelerators, *others} <= project["optional-dependencies"].keys()
    assert "ENV LD_LIBRARY_PATH=/usr/local/nvidia/lib64" in text
    left_out = {x.removeprefix("**/") for x in (ROOT / ".dockerignore").read_text().splitlines()}
    assert {".git", *(x.strip("/") for x in (ROOT / ".gitignore").read_text().split())} <= left_out


def test_kubernetes_manifest():
    yaml = pytest.importorskip("yaml")
    service, job = yaml.safe_load_all((DEPLOY / "kubernetes.yaml").read_text(encoding="utf-8"))
    spec, pod = job["spec"], job["spec"]["template"]["spec"]
    name = service["metadata"]["name"]
    assert service["spec"]["selector"] == {"job-name": job["metadata"]["name"]}
    assert pod["subdomain"] == name
    variables = {one["name"]: one.get("value") for one in pod["containers"][0]["env"]}
    assert variables["JDML_COORDINATOR"].startswith(f"{job['metadata']['name']}-0.{name}:")
    assert int(variables["JDML_NUM_PROCESSES"]) == spec["completions"] == spec["parallelism"]
    rules = {
        rule["action"]: rule["onExitCodes"]["values"]
        for rule in reversed(spec["podFailurePolicy"]["rules"])
        if "onExitCodes" in rule
    }
    assert rules == {"FailJob": [2, DIVERGED], "Ignore": [STOPPED]}


def test_shell_scripts_are_clean():
    shellcheck = shutil.which("shellcheck")
    for file in DEPLOY.glob("*.sh"):
        subprocess.run(["bash", "-n", file], check=True)
        if shellcheck:
            subprocess.run([shellcheck, file], check=True)
