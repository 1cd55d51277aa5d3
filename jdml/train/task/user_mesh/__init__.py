"""Runs the Trainer on the user's own mesh, which ``jdml.step.capture.user_mesh`` finds.

That mesh may have any axis names and Explicit axes. jdml plans on the planner's mesh instead.

- ``choice`` decides whether to take that mesh, and traces the task for it.
- ``model_tracer`` calls the model on it, and knows the layout that the user gave the weights.
- ``boundary`` converts what enters and leaves the Trainer's methods.
"""
