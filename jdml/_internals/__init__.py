"""All that relies on internals of JAX or Flax. After an upgrade, run ``tests/test_internals.py``.

- ``processes``: the connection between hosts, and the compilation cache;
- ``calls``: the trees of a compiled program's arguments and results;
- ``kernels``: the separate passes of cuDNN's attention and of splash attention;
- ``equations``: private parameters of equations, and equations that are written by hand;
- ``threefry``: how JAX's default generator numbers the elements of a draw;
- ``modules``: tracing the creation of NNX modules;
- ``errors``: the errors that only their text tells apart.

Private names are imported inside functions. A release that renames one then breaks one feature, and
not the import of jdml. Nothing here imports another part of jdml.
"""
