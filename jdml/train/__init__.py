"""Training without the Trainer: the compiled step, the loop around it, checkpoints and reports.

:class:`Checkpointer` saves and restores the state of a custom training loop. :func:`make_step`
compiles a step from a loss and an Optax chain, and :func:`run` trains with that step and writes
checkpoints and metrics to a folder.
"""

# Terms: docs/reference/glossary.md defines worker, worker dimension, method, round and codec, and
# the docstring of jdml.step defines layout, plan, lockstep, flags, count and the planner's mesh.
# With *local steps*, workers communicate only inside the Optax chain, so not at all within a round.
#
# Reading order:
# - state, then step/: from a loss and an Optax chain to a step, which jdml.step builds;
# - task/: from the Trainer's model, loss and optimizer to such a step;
# - running/: the loop that feeds this step, and a whole run in a folder;
# - saving/ and monitor/: the run's checkpoints, and its log and progress;
# - evaluate, batch_program and held_out: metrics and predictions for held-out batches;
# - privacy/, loss_scale and parameter_groups: DP-SGD, float16, and masks for optimizers.

from typing import TYPE_CHECKING

from jdml._on_demand import import_on_demand

if TYPE_CHECKING:
    from jdml.compiler.gradient_passes.frozen import all_but
    from jdml.runtime.stopping import STOPPED
    from jdml.sharding.batches.counts import with_count
    from jdml.train.evaluate import make_evaluate, make_predict
    from jdml.train.loss_scale import DynamicLossScaleState, dynamic_loss_scale
    from jdml.train.monitor.metrics_log import MetricsLog, read_metrics
    from jdml.train.monitor.report import write_report
    from jdml.train.monitor.trackers import TensorBoard, WeightsAndBiases
    from jdml.train.parameter_groups import decay_mask, muon_dimensions, parameter_kinds
    from jdml.train.privacy.access import WithPrivateMetrics
    from jdml.train.privacy.accounting import PrivateSteps, epsilon_curve, epsilon_of, noise_for
    from jdml.train.privacy.sampler import PoissonSample, PoissonSampler
    from jdml.train.privacy.settings import Privacy
    from jdml.train.running.fit import FitResult, fit
    from jdml.train.running.recovery import DIVERGED, NotFiniteError
    from jdml.train.running.result import RunResult
    from jdml.train.running.runs import run
    from jdml.train.saving.asynchronous_runs import load_run, save_run
    from jdml.train.saving.checkpointer import Checkpointer
    from jdml.train.state import TrainState
    from jdml.train.step.make import Init, Step, TrainStep, make_step

__all__ = [
    # The step
    "make_step",
    "TrainStep",
    "Init",
    "TrainState",
    "with_count",
    "all_but",
    # A whole run
    "run",
    "RunResult",
    "fit",
    "make_evaluate",
    "make_predict",
    "NotFiniteError",
    # Differential privacy
    "Privacy",
    "PoissonSampler",
    "PoissonSample",
    "PrivateSteps",
    "epsilon_of",
    "epsilon_curve",
    "noise_for",
    "WithPrivateMetrics",
    # Checkpoints
    "Checkpointer",
    "save_run",
    "load_run",
    # For the optimizer
    "decay_mask",
    "muon_dimensions",
    "parameter_kinds",
    "dynamic_loss_scale",
    # Metrics and reports
    "MetricsLog",
    "read_metrics",
    "TensorBoard",
    "WeightsAndBiases",
    "write_report",
    # Not in the reference: types of arguments and results, errors, and what pages mention
    "STOPPED",
    "FitResult",
    "DynamicLossScaleState",
    "DIVERGED",
    "Step",
]

import_on_demand(__name__)
