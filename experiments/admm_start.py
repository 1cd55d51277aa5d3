"""Chooses where ADMM starts its rounds in the experiments that combine ``rho`` with momentum.

With short rounds, that pair is stable only with ``from_consensus=True``. The experiments of jdml
0.9 did not pass it, and their folders must resume as they began. A newer folder has ``admm.json``.
"""

import json
from pathlib import Path

from rich.console import Console

from experiments.results import make_folder
from jdml.runtime import storage
from jdml.runtime.messages import run_on_rank0

FORMAT = "jdml.admm_start.1"


def choose_from_consensus(runs: Path, console: Console) -> bool | None:
    """Prints and returns ``from_consensus`` for ``consensus_admm``. All processes must call it.

    Args:
      runs: The folder inside ``--out`` that the experiment fills first.
      console: Where the choice is printed.
    """
    if run_on_rank0(lambda: _mark_if_new(runs)):
        console.print("ADMM starts each round from the consensus (from_consensus=True).")
        return True
    console.print(
        f"ADMM starts each round from the workers' own weights, as when {runs.parent} was begun; "
        "a new --out gets from_consensus=True.",
        soft_wrap=True,
    )
    return None


def _mark_if_new(runs: Path) -> bool:
    """Marks a folder in which nothing has been trained; returns whether the folder has the mark."""
    mark = runs.parent / "admm.json"
    if storage.size_of(mark) is not None:
        return True
    if runs.exists() and storage.list_folder(runs):
        return False
    make_folder(runs.parent)
    storage.replace_text(mark, json.dumps({"format": FORMAT, "from_consensus": True}))
    return True
