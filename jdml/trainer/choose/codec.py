"""The argument ``fsdp_codec`` of a ``Trainer``: its mesh, its specs, and what it has quantized."""

import dataclasses
import warnings
from collections.abc import Callable

import jax
import numpy as np
from jax.sharding import Mesh

from jdml._checks import abridged
from jdml._typing import PyTree
from jdml.communicate.codecs import Codec
from jdml.communicate.fsdp import fsdp_request
from jdml.sharding import infer_specs
from jdml.sharding.explicit import spec_of
from jdml.sharding.fit import axes_of
from jdml.sharding.paths import leaves_with_paths
from jdml.sharding.platforms import platform
from jdml.sharding.quantized.marks import mark_p
from jdml.tracing.walk import equations
from jdml.train.step.assembly import WORKERS
from jdml.trainer.build.candidate import Candidate
from jdml.trainer.choose.mesh import describe, mesh_of
from jdml.trainer.task.task import Task

MIN_SIZE = 2**12
"""With a codec, FSDP shards weights from this size on. The exact all-reduce of a replicated
weight's gradient sends up to four times the bytes of a gather and a reduction in int8."""


class FsdpChoice:
    """How a ``Trainer`` sends the weights that FSDP shards, and their gradients."""

    def __init__(self, codec: Codec | None) -> None:
        self._codec = codec
        self._gathered: set[int] = set()

    def planned(self, task: Task, mesh: Mesh, reason: str) -> tuple[Mesh, str]:
        """A planned mesh and its reason; with a codec, ``fsdp`` gets the devices of ``data``."""
        if self._codec is None or task.has_workers:
            return mesh, reason
        devices = sorted(mesh.devices.flat, key=lambda device: device.id)
        slices = {getattr(x, "slice_index", 0) for x in devices if x.platform == "tpu"}
        data = max(len(slices), 1)
        if mesh.shape[WORKERS] <= data:
            return mesh, reason
        sizes = {**mesh.shape, WORKERS: data, "fsdp": -1}
        return mesh_of(sizes, devices), "FSDP in place of data parallelism, for fsdp_codec"

    def specs(self, task: Task, mesh: Mesh, given: PyTree) -> PyTree:
        """The specs for ``plain_candidate``; refuses a task that has another codec."""
        if self._codec is not None and _has_own_codec(task):
            raise ValueError(
                "Trainer: the rules or the loss have a codec already; leave out fsdp_codec=."
            )
        is_open = given is None and task.options.rules is None
        if self._codec is None or not is_open or mesh.shape.get("fsdp", 1) == 1:
            return given
        keywords = task.keywords_of_loss
        return infer_specs(task.loss, task.params, task.batch, mesh, min_size=MIN_SIZE, **keywords)

    def applied_to(self, plain: Candidate) -> Candidate:
        """The candidate with the codec.

        Raises:
          ValueError: there are several devices, but FSDP shards no weight over them.
        """
        mesh, codec = plain.mesh, self._codec
        if codec is None:
            return _with_exact_exchanges(plain)
        if mesh.size == 1:  # the same program should also run on a laptop
            line = "fsdp_codec is unused, because one device sends nothing"
            warnings.warn(f"Trainer: {line}.", stacklevel=3)
            return plain.noting(line)
        if mesh.shape.get("fsdp", 1) == 1:
            sizes = {WORKERS: 2, "fsdp": -1} if plain.task.has_workers else {"fsdp": -1}
            raise ValueError(
                f"Trainer: fsdp_codec= needs an axis 'fsdp' of several devices, but the mesh is "
                f"{describe(mesh)}. Pass one such as mesh={sizes}, or leave the codec out."
            )
        if not _sharded_weights(plain):
            raise ValueError(
                "Trainer: fsdp_codec= has nothing to send, because no weight is sharded over "
                f"'fsdp'. By default a weight needs at least {MIN_SIZE:,} elements, and a dim "
                f"that {mesh.shape['fsdp']} divides. Pass other specs=, or leave the codec out."
            )
        request = fsdp_request("fsdp", codec, codec)
        request = dataclasses.replace(request, report=self._gathered.update)
        return dataclasses.replace(plain, fsdp_request=request)

    def explained(self, chosen: Candidate, say: Callable[[str], None]) -> Candidate:
        """The chosen step, with a line on the weights that it sends through the codec."""
        if self._codec is None or chosen.fsdp_request is None:
            return chosen
        chosen.lower()  # which reports them; the step reuses this trace
        weights = leaves_with_paths(chosen.task.params)
        share = sum(weights[i][1].size for i in self._gathered) / sum(x.size for _, x in weights)
        line = (
            f"FSDP sends {len(self._gathered)} of {len(weights)} weights through {self._codec}, "
            f"which hold {share:.1%} of the parameters"
        )
        if exact := [weights[i][0] for i in _sharded_weights(chosen) if i not in self._gathered]:
            line += f"; sharded but exact, as no matmul gathers them: {abridged(exact, 4)}"
        say(line)
        return chosen.noting(line)


def without_rounding(candidate: Candidate) -> Candidate:
    """The same gathers and reductions, of exact values."""
    if (request := candidate.fsdp_request) is None:
        return candidate
    exact = fsdp_request(request.codec.axis, None, None).codec
    request = dataclasses.replace(request, codec=exact, is_optional=True)
    return dataclasses.replace(candidate, fsdp_request=request)


def _with_exact_exchanges(plain: Candidate) -> Candidate:
    """Between CPU processes, jdml's collectives are faster than XLA's even without a codec.

    XLA sums a gradient by an all-reduce, which sends twice the bytes of their all-to-all.
    """
    mesh, options = plain.mesh, plain.task.options
    if platform(mesh) != "cpu" or "fsdp" not in mesh.shape or mesh.shape.get("stage", 1) > 1:
        return plain
    processes = np.vectorize(lambda device: device.process_index)(mesh.devices)
    if not np.ptp(processes, axis=mesh.axis_names.index("fsdp")).any():
        return plain
    # A private step sums its gradients itself, and the collectives would sum float64 in float32.
    if options.privacy is not None or jax.config.values["jax_enable_x64"]:
        return plain
    if _has_own_codec(plain.task) or not _sharded_weights(plain):
        return plain
    request = dataclasses.replace(fsdp_request("fsdp", None, None), is_optional=True)
    line = "FSDP spans CPU processes, so it sums gradients by an all-to-all, not by an all-reduce"
    return dataclasses.replace(plain, fsdp_request=request).noting(line)


def _has_own_codec(task: Task) -> bool:
    """Whether the user has called ``compress_fsdp`` or ``quantize_fsdp``."""
    rules = task.options.rules
    is_marked = any(equation.primitive is mark_p for equation in equations(task.jaxpr))
    return is_marked or (rules is not None and rules.fsdp_codec is not None)


def _sharded_weights(candidate: Candidate) -> list[int]:
    """The numbers of the weights that FSDP shards."""
    trained = leaves_with_paths(candidate.abstract.params)  # zero=3 adds to the specs
    specs = dict(leaves_with_paths(candidate.specs)) | {path: spec_of(x) for path, x in trained}
    return [
        number
        for number, (path, _) in enumerate(leaves_with_paths(candidate.task.params))
        if any("fsdp" in axes_of(entry) for entry in specs[path])
    ]
