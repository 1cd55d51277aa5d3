"""The Trainer, which runs a single-device training program on all devices.

Create a :class:`Trainer` from a model, a loss, an optimizer and a batch, and call its ``fit``.
:func:`load` reads weights into a model without a Trainer. ``import jdml`` provides both names.
"""

# Terms: the docstring of jdml.train.task defines a task and its workers, and that of
# jdml.train.saving a checkpoint's record. A *planner* is a TaskPlanner, which has a task, its mesh
# and its training step. The other terms are those of jdml.train and docs/reference/glossary.md.
#
# Reading order:
# - trainer, arguments: the class, and the checks of its arguments;
# - jdml.train.task: turns the user's model, loss and optimizer into a step, which jdml.step builds;
#   also evaluation, prediction and verify;
# - state/: owns the weights and the optimizer state;
# - fit/: training runs, with the loop of jdml.train;
# - nans, persistent_cache: find_nan, and JAX's compilation cache.

from typing import TYPE_CHECKING

from jdml._on_demand import import_on_demand

if TYPE_CHECKING:
    from jdml.step.call.nans import NanReport
    from jdml.step.report import LosingCandidate, MemoryUse, Report
    from jdml.step.verify.result import Verification
    from jdml.trainer.trainer import Trainer
    from jdml.weights.loading.model import load

__all__ = ["Trainer", "load", "Verification", "Report", "MemoryUse", "LosingCandidate", "NanReport"]

import_on_demand(__name__)
