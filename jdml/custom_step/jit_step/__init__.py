"""``jit_step``: a user's step on the user's mesh and specs, without planning.

It is traced, cached and called by the same code as a ``jdml.jit`` step. Only these parts differ:

1. ``step`` has the public function.
2. ``state`` tells which arguments are state, and which of them may be donated.
3. ``shardings`` applies the user's specs or rules, in place of the planner's.
4. ``program`` compiles the step with none of the planner's rewrites, kernels or XLA options.
5. ``plans`` does this for each new kind of call.
"""
