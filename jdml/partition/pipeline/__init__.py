"""Pipeline parallelism: the layers of a network divided over the stages of a mesh axis."""

# The modules:
# - pipeline: the public interface.
# - schedule: the order of each stage's forward and backward passes.
# - timetable: converts a schedule to time steps (ticks), buffer slots, and who sends when.
# - operations, parts: the compiled program.
# - messages: how a codec encodes what the stages send.
# - layer: splits a layer's backward pass into the gradients of its input and of its parameters.
# - division: assigns layers to stages.
# - blocks, stage: layers of different kinds, and a stage's loop over its layers and buffers.
# - ends: the parameters outside the stack of layers, and the sum of their gradients.
# - within: the other mesh axes inside a stage.
# - staged, stacks: what a step knows of a pipeline, and weights that a loss stacks itself.
# - timeline: estimates and plots the timeline of a schedule.

from jdml._deprecation.names import serve_deprecated
from jdml.partition.pipeline.blocks import LayerKind
from jdml.partition.pipeline.pipeline import Pipeline, pipeline
from jdml.partition.pipeline.schedule import Schedule, gpipe, interleaved, one_f_one_b, zero_bubble
from jdml.partition.pipeline.timeline import Timeline, draw, simulate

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
    # Not in the reference: deprecated
    "Block",
]

serve_deprecated(__name__)
