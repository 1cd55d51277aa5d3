"""Builds distributed training methods from ``--method``, ``--codec`` and ``--optimizer``."""

from jdml.recipes.methods.advice import method_advice as method_advice
from jdml.recipes.methods.optimizer import build_optimizer as build_optimizer
from jdml.recipes.methods.optimizer import learning_rate as learning_rate
from jdml.recipes.methods.options import MethodOptions as MethodOptions
from jdml.recipes.methods.options import ScheduleConfig as ScheduleConfig
from jdml.recipes.methods.options import exact as exact
from jdml.recipes.methods.options import method_identity as method_identity
from jdml.recipes.methods.options import run_name as run_name
from jdml.recipes.methods.table import CodecName as CodecName
from jdml.recipes.methods.table import MethodName as MethodName
