"""Plans and runs the steps of ``jdml.jit`` that only read the model, such as samplers.

Such a step may run on a *copy* of the weights, which is cast and laid out for it, on a mesh of its
own. The caller's arrays stay where they are. A separate program makes the copy, so that a step for
each token can keep it between calls.

A *resting* leaf is one that stays where it is, on its *home* mesh, while the step reads the copy.

1. ``roles``: which arguments are only read, and which are caches.
2. ``planning``: whether a copy pays, and its layouts in the order in which they are tried.
3. ``copy``: the program that makes it.
"""
