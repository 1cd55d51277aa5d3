"""Translates between the user's own mesh and the mesh that the planner sees.

The planner knows only Auto axes that are named for their *roles*, such as ``data`` and ``model``.
A user's mesh may have any names, and Explicit axes. Both meshes have the same devices in the same
order, so an array changes from one to the other without moving.

- ``roles`` pairs the two meshes, and converts specs and arrays.
- ``tracer`` traces the user's code on the user's mesh, and ``typed_specs`` checks that trace.
- ``replay`` evaluates that trace on the planner's mesh, and ``shard_maps`` its ``shard_map`` calls.
- ``caller`` hides the mesh of ``jax.set_mesh`` from the planner.
- ``created_specs`` reads the layouts of the weights that the user's code creates.
- ``explicit`` lets programs with Explicit axes call jdml's sharding helpers.
- ``explicit_fallback`` uses the tracer for a step without a planner, if its code needs such axes.
- ``methods`` lets distributed methods, such as ADMM, name the user's data axis.
"""
