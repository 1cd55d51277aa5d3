"""The Trainer, which runs a single-device training program on all devices.

Create a :class:`Trainer` from a model, a loss, an optimizer and a batch, and call its ``fit``.
:func:`load` reads weights into a model without a Trainer. ``import jdml`` provides both names.
"""

# Reading order:
# - trainer, options, arguments: the class and its validated arguments;
# - task: the user's model, loss and optimizer, as pure functions and shapes;
# - planning: gets a StepPlan from jdml.compiler; plan_messages describes it;
# - compilation: builds the training step from the task and its plan;
# - state: owns the weights and the optimizer state;
# - fit, inference: training runs; evaluation and prediction;
# - debug: verify and find_nan.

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
