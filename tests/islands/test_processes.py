"""An island of two processes, beside one in this process."""

import concurrent.futures
import os
import re
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import optax
import pytest

from jdml.aggregate import average_params
from jdml.islands import dense
from jdml.islands.encoding import layout, stored_model
from jdml.islands.job import Job
from jdml.train import STOPPED
from tests.islands.training import EVERY, RATE, Data, assert_close, on_one_mesh, train
from tests.support.renumbered import RENUMBERED

PROGRAM = """
import os, sys
import jax, optax
from jax.sharding import PartitionSpec as P
from jdml import islands
from jdml.aggregate import mean_gradients
from jdml.islands import Island, dense
from jdml.runtime.hosts import initialize
from jdml.sharding import make_mesh
from jdml.train import STOPPED, make_step
from tests.islands.training import EVERY, RATE, STEPS, Data, first_weights, loss_fn
from tests.support.waiting import PATIENCE

# As for a large model: several batches, parts and objects, some at the border of two processes.
islands.training.transfer.BATCH, islands.encoding.vectors.LARGEST_IN_MEMORY = 300, 1
islands.encoding.layout.PIECE, islands.encoding.stored_model.OBJECT_SIZE = 640, 500
islands.encoding.layout._LEAST_PART_BYTES = 1
islands.store.FolderStore.is_local = False  # as in a bucket
put = islands.store.Store.put
islands.store.Store.put = lambda *given: print(f"{me} puts {given[1]}\\n", end="") or put(*given)
islands.training.runner.LEAVING_SECONDS = PATIENCE
me = initialize().process_id
print("pid", os.getpid(), flush=True)
mesh = make_mesh({"data": 1, "model": 2}, devices=[jax.local_devices(p)[0] for p in range(2)])
specs = {"in": P(None, "model"), "out": P("model")}
settings = {"rule": dense("none"), "delay": 0, "grace": 200.0, "anchor_every": 3}
store = sys.argv[1] + ("/nothing" if jax.process_index() and "blind" in sys.argv else "/store")
result = islands.run(
    make_step(loss_fn, optax.chain(mean_gradients("data"), optax.sgd(RATE)), mesh, specs=specs),
    first_weights(), Data(1), sys.argv[1] + "/two", STEPS,
    island=Island(store, "two", EVERY, 2, **settings), eval_every=6,
    evaluate=lambda params: print("sum", float(sum(x.sum() for x in params.values()))) or {},
)
sys.exit(0 if result.finished else STOPPED)
"""


@pytest.mark.slow
def test_an_island_of_two_processes_waits_stops_and_trains_like_one(tmp_path, monkeypatch):
    monkeypatch.setattr(layout, "PIECE", 640)
    monkeypatch.setattr(stored_model, "OBJECT_SIZE", 500)
    root, program = Path(__file__).parents[2], tmp_path / "island.py"
    program.write_text(PROGRAM)

    def started(*more, through=RENUMBERED):
        launch = [sys.executable, "-m", "jdml", "launch", "-n", "2", "--"]
        return subprocess.Popen(
            [*launch, *through, program, tmp_path, *more],
            env=os.environ | {"PYTHONPATH": str(root)},
            stdout=subprocess.PIPE,
            text=True,
        )

    with started("blind") as launcher:  # process 1 does not see the store
        lines = []
        for line in launcher.stdout:
            lines.append(line)
            if "] pid " in line:
                pid = int(line.split()[2])
            if "for 1 more of at least 2 islands" in line:
                os.kill(pid, signal.SIGTERM)
    assert launcher.returncode == STOPPED
    assert "process 0 alone" in "".join(lines)
    assert [x.state for x in Job.open(tmp_path / "store").members()] == ["left"]
    for name in ("store", "two"):
        shutil.rmtree(tmp_path / name)

    monkeypatch.setattr(layout, "_LEAST_PART_BYTES", 1)
    with started() as launcher, concurrent.futures.ThreadPoolExecutor() as pool:
        one = pool.submit(
            train, tmp_path, "one", Data(0), rule=dense("none"), delay=0, min=2, anchor_every=3
        )
        printed = launcher.communicate()[0]
    assert launcher.returncode == 0
    tx = optax.chain(optax.sgd(RATE), average_params("data", EVERY))
    assert_close(params := one.result()[0].params, on_one_mesh(tx, Data(0, 1), 2))
    uploads = re.findall(r"(\d) puts changes/.*(\d)$", printed, re.MULTILINE)
    assert set(uploads) == {(str(part // 3), str(part)) for part in range(6)}  # process, part

    # Without its folder the island loads a stored model, and replays the later rounds.
    shutil.rmtree(tmp_path / "two")
    with started(through=()) as launcher:  # the hosts have exchanged their numbers
        printed = launcher.communicate()[0]
    assert launcher.returncode == 0
    total = sum(float(x.sum()) for x in params.values())
    assert float(re.findall(r"sum (\S+)", printed)[-1]) == pytest.approx(total, abs=1e-4)
