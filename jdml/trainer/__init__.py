"""The front door: :class:`Trainer` runs a program for one device on all devices.

It makes the choices, and calls the parts that are public and of use alone. Reading order:

- ``options``, ``arguments``, ``batches``: what the user has given;
- ``forms``, ``weights``: the model as arrays;
- ``loss_call``, ``effects``, ``loss``, ``average``: the loss, what it does, and as a pure function;
- ``optimizer``, ``masks``: how the Optax chain is called;
- ``program``, ``task``: all that is known before a mesh is chosen;
- ``costs``, ``mesh_search``, ``memory``: the planner's formulas for a task, and the searches for a
  mesh and for a step that fit;
- ``mesh``, ``candidate``, ``setup``: the mesh, a step on it, and the rewrites of the loss,
  which are in ``precision``, ``attention``, ``remat`` with ``remat_levels``, ``pipeline``,
  ``sequence`` and ``codec``;
- ``compiling``, ``kept_plan``: what shortens a start and a restart;
- ``trainer``: the class;
- ``state``, ``held``: its one training state; ``creation`` makes the first arrays;
- ``fit_request``, ``epochs``, ``evaluations``, ``private_runs``: the arguments of ``fit``;
- ``fitting``, ``lineage``, ``stopped``: that state in a run, in a folder, and after a signal;
- ``names``, ``loading``: weights by name, from runs and files;
- ``inference``, ``forward``, ``streams``, ``finite``: evaluations and predictions;
- ``explain``, ``export``: what single methods need;
- ``nans``, ``nan_search``, ``nan_origins``: the line that makes a NaN;
- ``verify``, ``reference``, ``reference_layout``, ``rounding``, ``verification``: a step beside the
  user's own program.
"""

from jdml.trainer.debug.nans import NanReport
from jdml.trainer.debug.verification import Verification
from jdml.trainer.explain import Report
from jdml.trainer.trainer import Trainer
from jdml.trainer.weights.loading.model import load

__all__ = ["Trainer", "load", "Verification", "Report", "NanReport"]
