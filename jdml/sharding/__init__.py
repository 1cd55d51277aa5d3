"""Meshes, the sharding of weights, a sharded step, and checks of the resulting layouts.

In a custom training loop, :func:`infer_specs` chooses how each weight is sharded, :func:`init`
creates the model in shards, and :func:`jit_step` takes the place of ``nnx.jit`` or ``jax.jit``.
:class:`Rules` shards by hand, and :func:`describe` shows the result.
"""

# Reading order:
# - mesh: the devices; rules and presets: logical names of dims, and their mesh axes;
# - annotations and specs: the spec of each weight; constrain: that of an activation;
# - place: puts arrays on the mesh, or creates them in shards;
# - inspection/ shows and checks the result, and programs/ reads compiled programs;
# - trees/, batches/, multihost/, user_mesh/ and operations/ serve the rest of jdml.

from typing import TYPE_CHECKING

from jdml._on_demand import import_on_demand
from jdml.runtime.hosts import barrier, initialize
from jdml.runtime.numbering import Host
from jdml.sharding import presets
from jdml.sharding.constrain import constrain, no_mesh, use_rules
from jdml.sharding.inspection.check import assert_matches_snapshot, check, check_compiled
from jdml.sharding.mesh import make_mesh
from jdml.sharding.multihost.arrays import global_batch, to_host
from jdml.sharding.operations.gathered import call_gathered
from jdml.sharding.paths import leaves_with_paths
from jdml.sharding.programs.collectives import Collective, bytes_per_axis, collectives
from jdml.sharding.programs.gpus import WITHOUT_GPUS, compiling_without_gpus, gpu_devices
from jdml.sharding.programs.launches import HostWait, Launches, launches
from jdml.sharding.programs.overlap import (
    ASYNCHRONOUS_ON_GPU,
    ASYNCHRONOUS_ON_TPU,
    Overlap,
    overlap,
    overlap_options,
)
from jdml.sharding.programs.resharding import FullGather, full_gathers
from jdml.sharding.rules import AxesExcept, Rules, infer_fsdp
from jdml.sharding.trees.optimizer import gradient_specs, optimizer_specs
from jdml.sharding.trees.spec_trees import load_specs, replace_specs, save_specs

# Lazy, because codecs and methods must work without Flax, and the compiler imports this package.
if TYPE_CHECKING:
    from jdml.compiler.gradient_passes.auto_sharding.explain import Explanation, explain_specs
    from jdml.compiler.gradient_passes.auto_sharding.infer import infer_specs
    from jdml.custom_step.jit_step.step import jit_step
    from jdml.sharding.inspection.describe import Description, describe
    from jdml.sharding.inspection.draw import describe_mesh, show
    from jdml.sharding.operations.layer_scan import scan_layers
    from jdml.sharding.place import init, lower_init, shard, shardings
    from jdml.sharding.specs import specs

__all__ = [
    # Meshes and rules
    "make_mesh",
    "Rules",
    "infer_fsdp",
    # Models without annotations
    "infer_specs",
    "explain_specs",
    "replace_specs",
    "save_specs",
    "load_specs",
    # The usual rules
    "presets",
    # Placing arrays
    "init",
    "specs",
    "shard",
    "shardings",
    "optimizer_specs",
    "gradient_specs",
    "global_batch",
    "to_host",
    "lower_init",
    # In the model and the step
    "jit_step",
    "constrain",
    "AxesExcept",
    "use_rules",
    "no_mesh",
    "scan_layers",
    "call_gathered",
    # Looking at a layout
    "describe",
    "check",
    "check_compiled",
    "show",
    "describe_mesh",
    "leaves_with_paths",
    "assert_matches_snapshot",
    # Reading a compiled program
    "collectives",
    "bytes_per_axis",
    "full_gathers",
    "overlap",
    "overlap_options",
    "launches",
    # Compiling for GPUs without one
    "gpu_devices",
    "compiling_without_gpus",
    "WITHOUT_GPUS",
    # Not in the reference: types of arguments and results, errors, and what pages mention
    "initialize",
    "Host",
    "barrier",
    "Explanation",
    "Description",
    "Collective",
    "HostWait",
    "Launches",
    "ASYNCHRONOUS_ON_GPU",
    "ASYNCHRONOUS_ON_TPU",
    "Overlap",
    "FullGather",
]

import_on_demand(__name__)
