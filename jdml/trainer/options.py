"""The keyword arguments of ``Trainer``, validated and collected in one dataclass.

Only checks that are independent of the model are made here. The rest follow during planning.
"""

import dataclasses
import math
import re
from collections.abc import Mapping, Sequence
from typing import Any, Literal, get_args

import jax
import jax.numpy as jnp
from flax import nnx
from jax.sharding import Mesh

from jdml._checks import check_choice, check_int, check_number, is_int, refuse
from jdml._typing import PyTree
from jdml.communicate.codecs import Codec
from jdml.communicate.fsdp import check_fsdp_codec
from jdml.partition.pipeline import Schedule
from jdml.plan.chips.device_memory import MemoryBudget, get_memory_budget
from jdml.plan.traced.case import Remat
from jdml.rewrite.precision import Precision
from jdml.runtime.messages import all_gather
from jdml.sharding import Rules
from jdml.sharding.host_batches import HostBatch
from jdml.sharding.programs.overlap import ASYNCHRONOUS_ON_GPU, ASYNCHRONOUS_ON_TPU
from jdml.train import Privacy
from jdml.train.step.compiler_options import check_compiler_options
from jdml.train.step.config import ZeroStage
from jdml.train.step.frozen import FrozenSelector
from jdml.train.step.offload import OptimizerMemory

MeshSizes = Mapping[str, int | Literal["auto"]]
OptimizerPaths = Literal["auto", "short", "full"]

_DEFAULT_COMPILER_OPTIONS = (*ASYNCHRONOUS_ON_TPU, *ASYNCHRONOUS_ON_GPU, "xla_disable_hlo_passes")
"""The XLA options that ``overlap_options`` and ``remat_options`` may set, on any platform."""


@dataclasses.dataclass(frozen=True, kw_only=True, eq=False)
class TrainerOptions:
    """The user's options. See ``Trainer`` for the meaning and the default of each field.

    The fields with a default here are those that ``jdml.jit``, which extends this class, lacks.

    Raises:
      ValueError: an option is invalid, or two options are incompatible.
    """

    # Training
    key: jax.Array | int = 0
    frozen: FrozenSelector | None = None
    ema: float | None = None
    precision: Precision | None
    privacy: Privacy | None = None
    optimizer_paths: OptimizerPaths = "auto"
    loss_per_part: bool = False
    skip_not_finite: bool = False
    # The batch
    sample_dims: PyTree
    host_batch: HostBatch
    # Mesh and sharding
    mesh: MeshSizes | Mesh | None
    devices: Sequence[Any] | None
    specs: PyTree = None
    rules: Rules | None
    zero: ZeroStage = 0
    constrain_activations: bool = True
    # Memory
    memory: float | None
    remat: Remat
    accumulate: int | Literal["auto"]
    fuse_attention: bool
    optimizer_memory: OptimizerMemory = "device"
    # Communication
    fsdp_codec: Codec | None = None
    local_steps: bool | Literal["auto"] = "auto"
    compiler_options: dict[str, Any] | None
    # The pipeline
    micro_batches: int | None = None
    schedule: Schedule | None = None
    stage_codec: Codec | None = None
    ends_codec: Codec | None = None

    def __post_init__(self) -> None:
        self._check_values()
        self._check_combinations()

    @property
    def caller(self) -> str:
        """The name that prefixes errors and warnings."""
        return "Trainer"

    @property
    def allows_inexact_accumulation(self) -> bool:
        """Whether a given ``accumulate`` averages the micro-batches if no exact split exists."""
        return True

    @property
    def limits_memory(self) -> bool:
        """Whether memory use is estimated or measured; ``memory=math.inf`` turns that off."""
        return self.memory != math.inf

    @property
    def asks_for_local_steps(self) -> bool:
        """Whether the user has passed ``local_steps=True``."""
        return self.local_steps not in ("auto", False)

    @property
    def plans_mesh(self) -> bool:
        """Whether the Trainer has to choose the size of at least one mesh axis."""
        sizes = self.mesh.values() if isinstance(self.mesh, Mapping) else ()
        return self.mesh is None or "auto" in sizes

    @property
    def has_attached_devices(self) -> bool:
        """Whether the devices can run programs, unlike the compile-only ``gpu_devices``."""
        given = self.mesh.devices.flat if isinstance(self.mesh, Mesh) else self.devices or ()
        return set(given) <= set(jax.devices())

    def budget(self, devices: Sequence[Any]) -> MemoryBudget:
        """Returns the memory budget per device. Every process must call this.

        If the processes passed different values of ``memory=``, the smallest applies to all.
        """
        spans_processes = len({device.process_index for device in devices}) > 1
        memories = all_gather(self.memory, "reading memory=") if spans_processes else [self.memory]
        smallest = min((x for x in memories if x is not None), default=None)
        return get_memory_budget(devices) if smallest is None else MemoryBudget(smallest, smallest)

    def _check_values(self) -> None:
        choices = {
            "optimizer_paths": get_args(OptimizerPaths),
            "zero": get_args(ZeroStage),
            "remat": get_args(Remat),
            "fuse_attention": (True, False),
            "local_steps": ("auto", True, False),
            "optimizer_memory": get_args(OptimizerMemory),
        }
        for name, allowed in choices.items():
            check_choice(self.caller, name, getattr(self, name), allowed)
        if self.precision not in (None, *get_args(Precision)):
            expected = "'bfloat16', 'float16', or None for the model's own"
            refuse(self.caller, "precision", self.precision, expected)
        if self.accumulate != "auto":
            hint = "it counts the micro-batches, or is 'auto'"
            check_int(self.caller, "accumulate", self.accumulate, hint=hint)
        if self.limits_memory:
            hint = "it is the bytes of one device, such as 16e9"
            check_number(self.caller, "memory", self.memory, least=1e4, optional=True, hint=hint)
        hint = "it is the decay"
        check_number(self.caller, "ema", self.ema, above=0, below=1, optional=True, hint=hint)
        if not (is_int(self.key) or isinstance(self.key, jax.Array)):
            refuse(self.caller, "key", self.key, "an int, or a key of jax.random")
        if not isinstance(self.privacy, Privacy | None):
            expected = "a jdml.train.Privacy, as from sampler.privacy(...)"
            refuse(self.caller, "privacy", self.privacy, expected)
        if self.fsdp_codec is not None:
            check_fsdp_codec("Trainer(fsdp_codec=)", self.fsdp_codec)
        _check_frozen(self.frozen)
        _check_compiler_options(self.caller, self.compiler_options)

    def _check_combinations(self) -> None:
        if self.privacy is not None and self.ema is not None:
            raise ValueError(
                "Trainer: ema= does not work with privacy, whose step has no model state."
            )
        if self.privacy is not None and self.fsdp_codec is not None:
            raise ValueError(
                "Trainer: fsdp_codec= does not work with privacy, whose bound on an example's "
                "influence needs exact sums. Leave one of them out."
            )
        if not self.limits_memory and (self.plans_mesh or self.remat in ("dots", "full")):
            raise ValueError(
                f"{self.caller}: memory=inf turns off the planning of the mesh and of "
                "recomputation. Give all sizes of mesh= and no remat='full' or 'dots', or a finite "
                "memory=."
            )
        given = {"privacy": self.privacy is not None, "local_steps": self.asks_for_local_steps}
        for other, is_given in given.items():
            if self.precision == "float16" and is_given:
                raise ValueError(
                    f"Trainer: precision='float16' needs a loss scale, which does not work with "
                    f"{other}=. Use 'bfloat16', or leave one of them out."
                )


def get_dtype_name(given: Any) -> Any:
    """Converts a dtype such as ``jnp.bfloat16`` to its name; returns other values unchanged."""
    return jnp.dtype(given).name if isinstance(given, type | jnp.dtype) else given


def _check_compiler_options(caller: str, given: Any) -> None:
    check_compiler_options(caller, given)
    # An option that is None never reaches the compiler, which therefore cannot report a typo in its
    # name.
    for name, value in (given or {}).items():
        if value is None and name not in _DEFAULT_COMPILER_OPTIONS:
            raise ValueError(
                f"{caller}: compiler_options= has None for {name!r}, which jdml never sets. "
                f"None removes one of {', '.join(_DEFAULT_COMPILER_OPTIONS)}."
            )


def _check_frozen(frozen: Any) -> None:
    expected = "a regular expression such as '^encoder/', or a function of such a path"
    if isinstance(frozen, str):
        try:
            re.compile(frozen)
        except re.error as error:
            refuse("Trainer", "frozen", frozen, expected, f"this one is invalid: {error}")
    # NNX filters are callable too, but they do not accept a path alone.
    elif isinstance(frozen, type) or type(frozen).__module__ == nnx.filterlib.__name__:
        hint = "to train only adapters, pass jdml.train.all_but('lora')"
        refuse("Trainer", "frozen", frozen, expected, hint)
    elif not (frozen is None or callable(frozen)):
        refuse("Trainer", "frozen", frozen, expected)
