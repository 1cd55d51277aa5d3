"""The Trainer, which runs a program for one device on all devices.

Create a :class:`Trainer` from a model, a loss, an optimizer and a batch, and call its ``fit``.
Without a Trainer, :func:`load` reads weights into a model. ``import jdml`` gives both names.
"""

# Reading order:
# - trainer, options, arguments: the class, and what the user has given;
# - task: the user's model, loss and optimizer, as pure functions and shapes;
# - choose: from the task to a StepPlan; lines and explain render it;
# - build: from the task and its plan to a compiled step;
# - state: the one training state;
# - fit, inference: runs; evaluations and predictions;
# - weights: the first weights, exports and loading;
# - debug: verify and find_nan.

from jdml.trainer.debug.nans import NanReport
from jdml.trainer.debug.verification import Verification
from jdml.trainer.explain import Report
from jdml.trainer.trainer import Trainer
from jdml.trainer.weights.loading.model import load

__all__ = ["Trainer", "load", "Verification", "Report", "NanReport"]
