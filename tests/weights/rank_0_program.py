"""Exports in process 0, while process 1 does what the first argument names."""

import sys
import time

import jax
import numpy as np
import optax
from jax.experimental import multihost_utils
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

import jdml
from jdml.runtime import attendance, order

order.PAUSE, attendance.BLOCKED_SECONDS = 0.1, 1.0
rank, _ = jdml.initialize()
then, folder = sys.argv[1:]
model = {"w": np.ones(3, np.float32)}
if then == "trains":
    batch = np.ones((2, 3), np.float32)
    trainer = jdml.Trainer(model, lambda m, x: (x @ m["w"]).mean(), optax.sgd(0.1), batch)
    trainer.step(batch)
    if rank == 0:
        trainer.export(folder)
    trainer.step(batch)
    sys.exit()

values = np.ones((256, 256), np.float32)
sharding = NamedSharding(jdml.sharding.make_mesh({"data": -1}), P("data"))
x = jax.make_array_from_callback(values.shape, sharding, values.__getitem__)
compute = jax.jit(lambda x: (x @ x).sum())
float(compute(x))
if then == "is late":
    for late_rank in (1, 0):
        time.sleep(3 * attendance.BLOCKED_SECONDS if rank == late_rank else 0)
        jdml.export({"x": x}, folder)
elif rank == 0:
    jdml.export(model, folder)
if then == "synchronizes":
    multihost_utils.sync_global_devices("exported")
elif then == "computes":
    float(compute(x))
