"""Options of the comparison of a plain Flax script with its sharded form, and their defaults."""

import dataclasses
from pathlib import Path

from jdml.recipes.options import Count, Folder, Options


@dataclasses.dataclass(frozen=True)
class Config(Options):
    """Runs a plain Flax script, and its sharded form, which is killed and resumed."""

    out: Folder = Path("runs/own_loop")
    """Folder for the table, the picture and the losses."""
    steps: Count = 100
    """Steps of training."""
    kill_after: Count = 47
    """The first start of the sharded script gets SIGKILL when it has printed this step."""

    def __post_init__(self) -> None:
        super().__post_init__()
        # The script saves every 10 steps, and a checkpoint is surely complete after the next save.
        if not 20 < self.kill_after <= self.steps - 10:
            raise ValueError(
                f"--kill-after must be above 20, so that a checkpoint is complete, and at least 10 "
                f"below --steps {self.steps}; got {self.kill_after}."
            )
