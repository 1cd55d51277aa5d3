"""Distributed machine learning in JAX.

:class:`Trainer` runs a single-device program on all devices, and :func:`jit` does so for a custom
training step. The subpackages hold their parts. Four follow the modules of distributed machine
learning: ``partition`` (partitioning of data and models), ``optimize`` (optimization on one
worker), ``communicate`` (communication) and ``aggregate`` (aggregation). ``sharding`` places arrays
on devices and does not depend on these four. ``models`` contains Flax models that use it. ``train``
has the compiled step, the loop and the checkpoints, ``rewrite`` transforms a loss, and ``plan``
predicts time and memory. ``step`` and ``compiler`` plan and compile a step for both entry points,
and ``weights`` loads and exports their models.

Each name is imported when it is first used, so that ``import jdml`` does not import JAX, and a
program can still set JAX's environment after it.
"""

from typing import TYPE_CHECKING

from jdml._on_demand import import_on_demand
from jdml.runtime import compilation_cache as _compilation_cache
from jdml.runtime.warning_categories import (
    CheckpointWarning,
    DataWarning,
    JdmlWarning,
    NoEffectWarning,
    NumericalWarning,
    PerformanceWarning,
    PrivacyWarning,
    ResultWarning,
    WeightsWarning,
)

if TYPE_CHECKING:
    from jdml import aggregate as aggregate
    from jdml import communicate as communicate
    from jdml import custom_step as custom_step
    from jdml import estimators as estimators
    from jdml import islands as islands
    from jdml import models as models
    from jdml import optimize as optimize
    from jdml import partition as partition
    from jdml import plan as plan
    from jdml import rewrite as rewrite
    from jdml import sharding as sharding
    from jdml import testing as testing
    from jdml import text as text
    from jdml import train as train
    from jdml import trainer as trainer
    from jdml import weights as weights
    from jdml.custom_step import grad, jit, value_and_grad
    from jdml.sharding import initialize, make_mesh
    from jdml.train import with_count
    from jdml.trainer import Trainer
    from jdml.weights import export, load

_compilation_cache.keep_bucket_from_xla()  # a script may compile before it uses any other name

__version__ = "0.11.0"
__all__ = [
    "Trainer",
    "load",
    "export",
    "jit",
    "value_and_grad",
    "grad",
    "with_count",
    "make_mesh",
    "initialize",
    "JdmlWarning",
    "ResultWarning",
    "NumericalWarning",
    "PerformanceWarning",
    "NoEffectWarning",
    "PrivacyWarning",
    "CheckpointWarning",
    "WeightsWarning",
    "DataWarning",
]

import_on_demand(__name__)
