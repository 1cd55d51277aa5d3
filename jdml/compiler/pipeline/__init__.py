"""Runs the layers of a network in stages; ``jdml.partition.pipeline`` exports the public names.

Terms used in this package:

- A *segment* is a run of consecutive layers on one stage. Each stage holds ``chunks`` segments,
  which are also called its *chunks*. It holds more than one in an interleaved schedule.
- A stage runs three operations: the forward pass (F), the backward pass (B), and a delayed weight
  gradient (W).
- A *tick* is one time step of the schedule. In a tick, each stage is idle or runs one operation on
  one micro-batch and one segment.
- The *ends* are the code before and after the layers, such as the embedding and the head. Their
  parameters are called ``others``.
"""

# The modules:
# - pipeline: the public interface.
# - schedule: the order of each stage's forward and backward passes.
# - timetable: converts a schedule to time steps (ticks), buffer slots, and who sends when.
# - operations: the compiled program.
# - model_functions: the user's three functions, a stage's inputs, and random keys.
# - activation_codec: compresses the messages between stages.
# - layer_passes: splits a layer's backward pass into input and parameter gradients.
# - blocks, stage: layers of different kinds, and a stage's loop over its layers and buffers.
# - end_params: the parameters outside the stack of layers, and the sum of their gradients.
# - intra_stage_sharding: sharding over the other mesh axes inside a stage.
# - timeline: estimates and plots the timeline of a schedule.
# - automatic/: finds the stages of an unchanged model.
