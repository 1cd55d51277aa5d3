"""Training: the compiled step, the loop around it, checkpoints, data and reports."""

from jdml import _moved
from jdml.runtime.stopping import STOPPED as STOPPED
from jdml.sharding.counts import with_count as with_count
from jdml.train.evaluate import make_evaluate as make_evaluate
from jdml.train.kinds import decay_mask as decay_mask
from jdml.train.kinds import muon_dimensions as muon_dimensions
from jdml.train.kinds import parameter_kinds as parameter_kinds
from jdml.train.loop import FitResult as FitResult
from jdml.train.loop import fit as fit
from jdml.train.loss_scale import DynamicLossScaleState as DynamicLossScaleState
from jdml.train.loss_scale import dynamic_loss_scale as dynamic_loss_scale
from jdml.train.monitor.metrics_log import MetricsLog as MetricsLog
from jdml.train.monitor.metrics_log import read_metrics as read_metrics
from jdml.train.not_finite import DIVERGED as DIVERGED
from jdml.train.not_finite import NotFiniteError as NotFiniteError
from jdml.train.runs import RunResult as RunResult
from jdml.train.runs import run as run
from jdml.train.saving.asynchronous_runs import load_run as load_run
from jdml.train.saving.asynchronous_runs import save_run as save_run
from jdml.train.saving.checkpointer import Checkpointer as Checkpointer
from jdml.train.state import TrainState as TrainState
from jdml.train.step import Step as Step
from jdml.train.step import make_step as make_step
from jdml.train.step_parts.frozen import all_but as all_but

_moved.attach(__name__)
