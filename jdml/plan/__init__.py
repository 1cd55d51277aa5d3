"""Planning: predicts time and memory of a run with a roofline model and with the compiler.

    jdml plan --model llama3-8b --topology v5e:16x16 --batch 256 --seq 4096

Reading order: ``hardware``, ``topology``, ``layout``, ``algorithm``; ``planned_run``, ``planner``,
``roofline``, ``program`` (the compiler), ``report``; ``any_loss`` with ``loss_analysis``,
``merged`` and ``activations``; ``decoder`` with its formulas in ``step``, ``traffic``, ``memory``
and ``work``.
"""

from jdml import _moved
from jdml.plan.algorithm import Algorithm as Algorithm
from jdml.plan.algorithm import parse_algorithm as parse_algorithm
from jdml.plan.decoder.case import Case as Case
from jdml.plan.decoder.layouts import layouts as layouts
from jdml.plan.layout import Layout as Layout
from jdml.plan.memory import Memory as Memory
from jdml.plan.program import Compiled as Compiled
from jdml.plan.program import DoesNotFit as DoesNotFit
from jdml.plan.report import show as show
from jdml.plan.roofline import Prediction as Prediction
from jdml.plan.search.planner import Plan as Plan
from jdml.plan.search.planner import make_plan as make_plan
from jdml.plan.topology import Topology as Topology
from jdml.plan.topology import parse_topology as parse_topology
from jdml.plan.topology import topology_of as topology_of
from jdml.plan.traced.case import LossCase as LossCase

__all__ = ["make_plan", "LossCase", "Plan", "parse_topology", "topology_of", "show"]

_moved.attach(__name__)
