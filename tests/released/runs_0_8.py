"""The programs that wrote the samples in ``stored/0.8`` with release 0.8 (a3f367f9).

In a checkout of that release, ``python -m tests.released.runs_0_8 FOLDER`` writes them. Each run
stops after 7 of 15 steps.

================  ====================================================================
sample            content
================  ====================================================================
``rewound``       a loop with ``jdml.jit`` that has a ``best`` step, and was
                  ``rewound_to`` step 4 after a bad batch
``best``          the Trainer with ``best=``, and a plan that has ``stores_scores``
================  ====================================================================
"""

import json
import sys
import tempfile
from pathlib import Path

import jax
from rich.console import Console

import jdml
from jdml.train import Checkpointer
from tests.released import runs_0_7
from tests.released.trainer_runs import write
from tests.released.trainer_runs_0_6 import (
    ADAMW,
    FULL_BATCHES,
    NUM_STEPS,
    STOPPED_AT,
    get_batch,
    init_params,
    mlp_loss,
    remove_machine_details,
)

BEST_STEP, REWOUND_TO, ABANDONED_AT = 2, 4, 6
QUIET = Console(quiet=True)


def get_error(step):
    """Stands for a validation metric."""
    return float(abs(step - BEST_STEP))


def fit(name, folder, **options):
    trainer = jdml.Trainer(
        init_params, mlp_loss, ADAMW, get_batch(0), mesh={"data": 2}, memory=1e9, console=QUIET
    )
    result = trainer.fit(
        FULL_BATCHES,
        folder,
        NUM_STEPS,
        validation=FULL_BATCHES[:1],
        eval_every=3,
        best="val_loss",
        **options,
    )
    return trainer, result


def run_loop(folder, num_steps, rewind_to=None, get_batch=get_batch):
    """Resumes from the folder, and returns the losses of the steps it ran."""
    create, train_step = runs_0_7.linen_program(ADAMW)
    step = jdml.jit(train_step, mesh={"data": 2}, console=QUIET)
    losses = []
    with Checkpointer(folder, best_metric="error") as saver:
        chosen = None if saver.rewound_to == rewind_to else rewind_to
        state, _, done = step.restore(saver, create, get_batch(0), step=chosen)
        for number in range(done + 1, num_steps + 1):
            state, loss = step(*state, get_batch(number - 1))
            losses.append(float(loss))
            if number % 2 == 0 or number == num_steps:
                saver.save(number, state, metrics={"error": get_error(number)})
    return losses


def write_rewound_loop(folder):
    def get_batch_with_spike(step):
        return get_batch(step) * (100 if step == REWOUND_TO else 1)

    run_loop(folder / "rewound", ABANDONED_AT, get_batch=get_batch_with_spike)
    run_loop(folder / "rewound", REWOUND_TO + 1, REWOUND_TO)
    run_loop(folder / "rewound", STOPPED_AT, REWOUND_TO)
    expected = json.loads((folder / "expected.json").read_text("utf-8"))
    with tempfile.TemporaryDirectory() as uninterrupted:
        expected["rewound"] = run_loop(uninterrupted, NUM_STEPS)
    (folder / "expected.json").write_text(json.dumps(expected, indent=1) + "\n", "utf-8")


if __name__ == "__main__":
    jax.config.update("jax_num_cpu_devices", 2)
    destination = Path(sys.argv[1]).absolute()
    write(destination, ["best"], fit, STOPPED_AT)
    write_rewound_loop(destination)
    remove_machine_details(destination)
