"""Generates the runnable example script that ``jdml choose`` prints for its recommended method."""

import re

from jdml.plan.choose.measured import MeasuredMethod
from jdml.plan.choose.rank import BACKUP_SHARE

_MODULES = {
    "optax": "adamw chain sgd",
    "jdml.aggregate": "average_params mean_gradients one_bit_adam sparse_loco",
    "jdml.communicate": "error_feedback",
    "jdml.communicate.codecs": "int2 int4 int8",
    "jdml.communicate.pace": (
        "OptaxTask Rule Server SgdWorker VirtualClock add asynchronous average backup constant "
        "simulate"
    ),
}

_FOR_TRAINER = """\
# Put your own model, loss, batches and optimizer here.
create = lambda: nnx.Linear(16, 16, rngs=nnx.Rngs(0))
loss_fn = lambda model, x: ((model(x) - x) ** 2).mean()
batches = [np.random.default_rng(0).normal(size=({rows}, 16)).astype(np.float32)]
opt, num_steps = adamw(1e-3), 60

optimizer = {code}
trainer = jdml.Trainer(create, loss_fn, optimizer, batches[0])
trainer.fit(batches, "runs/chosen", num_steps)  # a folder that all machines share
"""

_FOR_SERVER = """\
# Put your own parameters, loss, batches and optimizer here.
params = {{"w": np.zeros((16, 16), np.float32)}}
loss_fn = lambda params, x, key: (((x @ params["w"] - x) ** 2).mean(), {{}})
batch_of = lambda worker, number: np.random.default_rng((worker, number)).random((8, 16), "f4")
task, num_workers{backups_name} = OptaxTask(loss_fn, sgd(0.1), batch_of), {workers}{backups}

# This runs on a simulated clock; jdml.communicate.pace.run_ray runs it on machines.
server = Server(params, {code}, num_workers, now=VirtualClock())
simulate(server, [SgdWorker(k, task) for k in range(num_workers)], constant(1.0), virtual_seconds=5)
"""


def program_for(method: MeasuredMethod, num_workers: int) -> str:
    """Returns the source of a script that trains a placeholder model with ``method``."""
    if method.kind == "synchronous":
        body = _FOR_TRAINER.format(code=method.code, rows=8 * num_workers)
        head = ["import jdml", "import numpy as np", "from flax import nnx"]
    else:
        has_backups = method.kind == "backup"
        body = _FOR_SERVER.format(
            code=method.code,
            workers=num_workers,
            backups_name=", num_backups" * has_backups,
            backups=f", {round(BACKUP_SHARE * num_workers)}" * has_backups,
        )
        head = ["import numpy as np"]
    called = set(re.findall(r"(?<![.\w])(\w+)\(", body))
    for module, names in _MODULES.items():
        if used := [name for name in names.split() if name in called]:
            head.append(f"from {module} import {', '.join(used)}")
    return "\n".join([*head, "", body])
