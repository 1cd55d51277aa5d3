"""Runs an experiment, in which trainings fail after their first checkpoint, and starts it again.

Start it as ``jdml launch -n 2 -- tests/experiments/interrupted.py NAME PATTERN ARGUMENT…``. The
pattern selects the trainings by their names.
"""

import re
import runpy
import sys
from pathlib import Path

ROOT = Path(__file__).parents[2]
sys.path.insert(0, str(ROOT))

from experiments import trainings  # noqa: E402


class Killed(BaseException):
    pass


class FailingProgress(trainings.Progress):
    def _save_if_due(self, *arguments):
        fails = re.search(pattern, self.record.name) and not self.record.num_rows_at
        trainings.SECONDS_PER_SAVE = 0 if fails else float("inf")
        super()._save_if_due(*arguments)
        if fails:
            raise Killed


if __name__ == "__main__":
    trainings.Progress = FailingProgress
    script = str(ROOT / "experiments" / sys.argv.pop(1) / "run.py")
    pattern = sys.argv.pop(1)
    while True:  # until the script exits
        try:
            runpy.run_path(script, run_name="__main__")
        except Killed:
            continue
