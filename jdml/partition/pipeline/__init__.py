"""Pipeline parallelism: the layers of a network are split across the stages of a mesh axis."""

# The modules:
# - pipeline: the public interface.
# - schedule: the order of each stage's forward and backward passes.
# - timetable: converts a schedule to time steps (ticks), buffer slots, and who sends when.
# - operations: the compiled program.
# - model_functions: the user's three functions, a stage's inputs, and random keys.
# - activation_codec: compresses the messages between stages.
# - layer_passes: splits a layer's backward pass into input and parameter gradients.
# - layer_assignment: assigns layers to stages.
# - blocks, stage: layers of different kinds, and a stage's loop over its layers and buffers.
# - end_params: the parameters outside the stack of layers, and the sum of their gradients.
# - intra_stage_sharding: sharding over the other mesh axes inside a stage.
# - staged_loss: the interface between a pipeline and the training step.
# - stacked_weights: stacks the weights of a model that has separate arrays for each layer.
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
