"""Planning: predicts time and memory of a run with a roofline model and with the compiler.

:func:`make_plan` ranks the meshes for a model on given chips, and :func:`show` prints the result.
The command does both::

    jdml plan --model llama3-8b --topology v5e:16x16 --batch 256 --seq 4096
"""

# jdml.compiler.costs has the roofline model and the searches. Here, loss_case and decoder/ describe
# a run with any loss and with jdml's decoder, planner ranks its meshes, compiling/ checks the best
# of them, and report/ prints the result.

from typing import TYPE_CHECKING

from jdml._on_demand import import_on_demand
from jdml.compiler.costs.algorithm import Algorithm
from jdml.compiler.costs.chips.topology import Topology, parse_topology, topology_of
from jdml.compiler.costs.compiled.program import DoesNotFit
from jdml.compiler.costs.layout import Layout
from jdml.compiler.costs.memory import Memory
from jdml.compiler.costs.roofline import Prediction
from jdml.compiler.costs.schedule.estimate import estimate_step_time
from jdml.compiler.costs.schedule.step_time import StepTime
from jdml.plan.compiling.run import Compiled
from jdml.plan.loss_case import LossCase
from jdml.plan.planner import Plan, make_plan

if TYPE_CHECKING:
    from jdml.plan.decoder.case import Case
    from jdml.plan.report.tables import show

__all__ = [
    "make_plan",
    "LossCase",
    "Plan",
    "parse_topology",
    "topology_of",
    "show",
    "estimate_step_time",
    "StepTime",
    # Not in the reference: types of arguments and results, errors, and what pages mention
    "Algorithm",
    "Case",
    "Layout",
    "Memory",
    "Compiled",
    "DoesNotFit",
    "Prediction",
    "Topology",
]

# These are imported lazily, because the Trainer does not need them.
import_on_demand(__name__)
