"""The front door: :class:`Trainer` runs a program for one device on all devices.

It makes the choices, and calls the parts that are public and of use alone. Reading order:

- ``forms``, ``weights``, ``loss``, ``average``: the model as arrays, the loss as a pure function;
- ``arguments``, ``task``: all that is known before a mesh is chosen;
- ``mesh``, ``candidate``, ``choices``: the mesh, a step on it, and the rewrites of the loss,
  which are in ``attention``, ``remat``, ``pipeline``, ``sequence`` and ``codec``;
- ``trainer``: the class;
- ``state``, ``held``: its one training state; ``creation`` makes the first arrays;
- ``fitting``, ``lineage``, ``stopped``: that state in a run, in a folder, and after a signal;
- ``inference``, ``finite``, ``explain``, ``verify``, ``export``: what single methods need.
"""

from jdml.trainer.explain import Report
from jdml.trainer.trainer import Trainer
from jdml.trainer.verify import Verification

__all__ = ["Trainer", "Verification", "Report"]
