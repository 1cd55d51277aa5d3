"""Planning: predicts time and memory of a run with a roofline model and with the compiler.

:func:`make_plan` ranks the meshes for a model on given chips, and :func:`show` prints the result.
The command does both::

    jdml plan --model llama3-8b --topology v5e:16x16 --batch 256 --seq 4096
"""

# Reading order:
# - chips, layout, algorithm: the hardware, a mesh on it, and what its workers exchange;
# - roofline, with memory, exchange and ticks: the prediction for one step;
# - traced and decoder: the two cost models, for any loss and for jdml's decoder;
# - search: the searches for a mesh and for a memory policy; both take a cost model;
# - step_plan: the Trainer's decisions, which result from these searches;
# - planned_run, planner, compiler, report: make_plan, which ranks all meshes.

from typing import TYPE_CHECKING

from jdml._deprecation.names import serve_deprecated
from jdml._on_demand import import_on_demand
from jdml.plan.algorithm import Algorithm
from jdml.plan.chips.topology import Topology, parse_topology, topology_of
from jdml.plan.compiler.program import Compiled, DoesNotFit
from jdml.plan.layout import Layout
from jdml.plan.memory import Memory
from jdml.plan.planner import Plan, make_plan
from jdml.plan.roofline import Prediction
from jdml.plan.traced.case import LossCase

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
    # Not in the reference: types of arguments and results, errors, and what pages mention
    "Algorithm",
    "Case",
    "Layout",
    "Memory",
    "Compiled",
    "DoesNotFit",
    "Prediction",
    "Topology",
    # Not in the reference: deprecated
    "layouts",
    "parse_algorithm",
]

serve_deprecated(__name__)
# These are imported lazily, because the Trainer does not need them.
import_on_demand(__name__, {"decoder.case": ["Case"], "report.tables": ["show"]})
