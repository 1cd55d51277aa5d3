"""``jit_step``: a user's step on the user's mesh and specs, without planning.

It is traced, built, cached and called by the same code as a ``jdml.jit`` step. ``roles`` tells
which arguments are state, ``shardings`` applies the user's specs or rules in place of the
planner's, and ``step`` has the public function.
"""
