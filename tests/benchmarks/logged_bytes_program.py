"""One of two linked processes: prints the bytes of each run by its log and by the interface."""

import json
import sys
from pathlib import Path

import jax
import numpy as np
import optax
from rich.console import Console

import jdml
from benchmarks.harness.namespaces import sent_bytes
from jdml.aggregate import average_params
from jdml.communicate.codecs import int8
from jdml.sharding import initialize

coordinator, process, folder = sys.argv[1], int(sys.argv[2]), Path(sys.argv[3])
jax.config.update("jax_num_cpu_devices", 1)
initialize(coordinator=coordinator, num_processes=2, process_id=process)

x = np.random.default_rng(0).normal(size=(8, 1024)).astype(np.float32)
local = optax.chain(optax.sgd(0.1), average_params("data", 8, codec=int8()))
RUNS = {
    "own evaluations": ({"data": 2}, {}),
    "evaluations inside rounds": ({"data": 2}, {"eval_every": 3}),
    "fsdp between the processes": ({"data": 1, "fsdp": 2}, {}),
}
results = {}
for name, (mesh, options) in RUNS.items():
    trainer = jdml.Trainer(
        np.zeros((1024, 1024), np.float32),
        lambda w, x: ((x @ w - x) ** 2).mean(),
        local,
        x,
        mesh=mesh,
        specs=jax.P("fsdp"),
        console=Console(quiet=True),
    )
    before = sent_bytes()
    rows = trainer.fit([x], folder / name, 20, validation=x, plot=False, **options).rows
    results[name] = rows[-1]["bytes_sent"], sent_bytes() - before
print(json.dumps(results))
