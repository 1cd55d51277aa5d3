"""Pipeline parallelism: the layers of a network are split across the stages of a mesh axis."""

from jdml.compiler.pipeline.blocks import LayerKind
from jdml.compiler.pipeline.pipeline import Pipeline, pipeline
from jdml.compiler.pipeline.schedule import Schedule, gpipe, interleaved, one_f_one_b, zero_bubble
from jdml.compiler.pipeline.timeline import Timeline, draw, simulate

__all__ = [
    # The pipeline
    "pipeline",
    "Pipeline",
    "LayerKind",
    # Schedules
    "one_f_one_b",
    "gpipe",
    "interleaved",
    "zero_bubble",
    # Timelines
    "simulate",
    "draw",
    # Not in the reference: types of arguments and results, errors, and what pages mention
    "Schedule",
    "Timeline",
]
