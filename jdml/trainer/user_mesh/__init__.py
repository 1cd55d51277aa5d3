"""Runs the Trainer on the user's own mesh, with the tools of ``jdml.sharding.user_mesh``.

- ``choice`` finds that mesh, and traces the task for it.
- ``model_tracer`` calls the model on it, and knows the layout that the user gave the weights.
- ``boundary`` converts what enters and leaves the Trainer's methods.
"""
