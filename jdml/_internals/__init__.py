"""All code that relies on private APIs of JAX, Flax or Orbax.

- ``processes``: the connection between hosts, and the compilation cache;
- ``calls``: the pytree structures of a compiled program's arguments and results;
- ``stages``: subclasses of lowered and compiled programs;
- ``kernels``: the separate passes of cuDNN's attention and of splash attention;
- ``pallas``: the grid and the block specs of a Pallas kernel;
- ``equations``: private parameters of jaxpr equations, and equations that are built by hand;
- ``associative_scans``: the frames of ``jax.lax.associative_scan`` in an equation's traceback;
- ``tracing``: the state of the current trace;
- ``staging``: adding traced equations to the current trace;
- ``custom_calls``: intercepting the calls of functions with custom derivatives;
- ``debugging``: the names and frames in JAX's errors and in its debugger;
- ``threefry``: slices of random arrays from JAX's default generator;
- ``modules``: tracing the creation of NNX modules;
- ``graphs``: splitting and merging NNX objects with their identities;
- ``graph_reader``: reading NNX objects whose graph definition is known;
- ``leaf_pattern``: comparing the types and shardings of many arrays;
- ``refs``: the array inside a ``jax.Ref``, and jaxprs without Refs;
- ``axes``: binding the name of an axis without a map, and Flax's rules for logical axes;
- ``meshes``: the mesh of a trace, of an array, and of the types that equations store;
- ``checkpoints``: Orbax's writer of chunks, its array metadata and its TensorStore specs;
- ``memory_spaces``: JAX's check that an operation's operands are in one memory;
- ``exhaustion``: the memory space and the sizes in an out-of-memory error;
- ``errors``: errors that can only be recognized by their text.

Private names are imported inside functions. A release that renames one then breaks one feature, and
not the import of jdml. Nothing here imports another part of jdml. After upgrading one of them, run
``tests/test_internals.py``.
"""
