"""The loops that wrote two more samples in ``stored/0.11`` with release 0.11.

``two_processes`` is a checkpoint with ``process_data`` and ``scalars``. ``shuffled`` is a run that
stopped within an epoch of PyTorch's loader, with ``jdml.torch_order.1``. To write them::

    jdml launch -n 2 -- -m tests.released.loops_0_11 two_processes FOLDER
    python -m tests.released.loops_0_11 shuffled FOLDER
"""

import sys
from pathlib import Path

import jax
import numpy as np
import optax

import jdml
from jdml.train import Checkpointer
from tests.released.runs_0_8 import QUIET
from tests.released.trainer_runs_0_6 import remove_machine_details

STATE = {"weights": np.arange(4, dtype=np.float32), "best_loss": 0.1}
NUM_EXAMPLES = 24


def save_in_two_processes(folder):
    with Checkpointer(folder) as checkpointer:
        checkpointer.save(3, STATE, data={"epoch": 1, "row": 10 + jax.process_index()})


def fit_shuffled(folder, seed, num_steps):
    """Returns the examples of all steps so far. ``seed`` is PyTorch's state in a new process."""
    import torch

    def loss_fn(weight, index):
        return weight * index.mean(), {"examples": index}

    torch.manual_seed(seed)
    loader = torch.utils.data.DataLoader(np.arange(NUM_EXAMPLES, dtype=np.int32), 4, shuffle=True)
    example = np.zeros(4, np.int32)
    trainer = jdml.Trainer(
        np.float32(0), loss_fn, optax.sgd(0.1), example, mesh={"data": 2}, console=QUIET
    )
    rows = trainer.fit(loader, folder, num_steps, plot=False).rows
    return [int(index) for row in rows for index in row["examples"]]


if __name__ == "__main__":
    name = sys.argv[1]
    destination = Path(sys.argv[2]).absolute()
    if name == "two_processes":
        save_in_two_processes(destination / name)
    else:
        jax.config.update("jax_num_cpu_devices", 2)
        fit_shuffled(destination / name, seed=0, num_steps=2)
    if jax.process_index() == 0:
        remove_machine_details(destination)
