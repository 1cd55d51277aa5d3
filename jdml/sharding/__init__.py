"""Meshes, logical-axis rules, sharded initialisation, and checks of the resulting layouts."""

from jdml import _moved
from jdml.runtime.hosts import Host, barrier, check_fingerprint, initialize
from jdml.sharding import presets
from jdml.sharding.check import check, check_compiled
from jdml.sharding.constrain import constrain, no_mesh, use_rules
from jdml.sharding.describe import Description, describe
from jdml.sharding.draw import describe_mesh, show
from jdml.sharding.host_arrays import broadcast_from_first, global_batch
from jdml.sharding.jit_step import jit_step
from jdml.sharding.layer_scan import scan_layers
from jdml.sharding.mesh import make_mesh
from jdml.sharding.optimizer import gradient_specs, optimizer_specs, zero_specs
from jdml.sharding.place import init, lower_init, shard, shardings, unpad
from jdml.sharding.programs.collectives import Collective, bytes_per_axis, collectives
from jdml.sharding.programs.gpus import WITHOUT_GPUS, compiling_without_gpus, gpu_devices
from jdml.sharding.programs.launches import HostWait, Launches, launches
from jdml.sharding.programs.overlap import (
    ASYNCHRONOUS_ON_GPU,
    ASYNCHRONOUS_ON_TPU,
    Overlap,
    overlap,
    overlap_options,
    program_flops,
)
from jdml.sharding.programs.resharding import FullGather, full_gathers
from jdml.sharding.rules import AxesExcept, Rules, infer_fsdp
from jdml.sharding.snapshot import assert_matches_snapshot
from jdml.sharding.specs import specs

__all__ = [
    "ASYNCHRONOUS_ON_GPU",
    "ASYNCHRONOUS_ON_TPU",
    "WITHOUT_GPUS",
    "AxesExcept",
    "Collective",
    "Description",
    "FullGather",
    "Host",
    "HostWait",
    "Launches",
    "Overlap",
    "Rules",
    "assert_matches_snapshot",
    "barrier",
    "broadcast_from_first",
    "bytes_per_axis",
    "check",
    "check_compiled",
    "check_fingerprint",
    "collectives",
    "compiling_without_gpus",
    "constrain",
    "describe",
    "describe_mesh",
    "full_gathers",
    "global_batch",
    "gpu_devices",
    "gradient_specs",
    "infer_fsdp",
    "init",
    "initialize",
    "jit_step",
    "launches",
    "lower_init",
    "make_mesh",
    "no_mesh",
    "optimizer_specs",
    "overlap",
    "overlap_options",
    "presets",
    "program_flops",
    "scan_layers",
    "shard",
    "shardings",
    "show",
    "specs",
    "unpad",
    "use_rules",
    "zero_specs",
]

_moved.attach(__name__)
