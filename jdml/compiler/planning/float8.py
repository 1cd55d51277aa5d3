"""Checks that ``precision="float8"`` suits the devices, and reports which matmuls it changes."""

import collections
from typing import Any

from jax.extend.core import Jaxpr

from jdml._checks import abridged
from jdml.compiler.float8_dot import is_float8_dot
from jdml.compiler.loss_passes.float8 import Exemption, find_layers
from jdml.compiler.loss_passes.float8_copies import find_copies_in_loss
from jdml.compiler.options import PlanOptions
from jdml.kernels.float8 import has_fp8_products
from jdml.runtime.warn import warn_once_per_job
from jdml.runtime.warning_categories import NoEffectWarning
from jdml.runtime.wording import counted


def check_float8_device(options: PlanOptions, device: Any) -> None:
    """Raises ``ValueError`` for fp8 on an accelerator that lacks it. CPUs emulate it."""
    if options.precision == "float8" and device.platform != "cpu" and not has_fp8_products(device):
        raise ValueError(
            f"{options.caller}: precision='float8' needs a GPU of compute capability 8.9 or later, "
            f"such as the H100, or a TPU v7, but got {device.device_kind!r}. Pass "
            "precision='bfloat16'."
        )


def describe_float8(options: PlanOptions, jaxpr: Jaxpr, is_weight: list[bool]) -> list[str]:
    """Returns messages on the layers in fp8 and on the others, or warns if none is in fp8."""
    lines: dict[Exemption, list[str]] = collections.defaultdict(list)
    float8_lines = []
    shapes = []
    layers = find_layers(jaxpr, is_weight)
    copies = find_copies_in_loss(jaxpr, is_weight)
    layers += [copy.layer for copy in copies if is_float8_dot(copy.layer.equation)]
    for layer in layers:
        if is_float8_dot(layer.equation):
            float8_lines.append(layer.line)
            shapes.append("{} × {}".format(*layer.features))
        else:
            # Unlike the pass, the caller may count the model's state as weights.
            lines[layer.exemption or Exemption.STATE].append(layer.line)
    exemptions = []
    for exemption in filter(lines.__contains__, Exemption):
        exemptions.append(f"{exemption.value}, at {abridged(dict.fromkeys(lines[exemption]), 3)}")
    if not shapes:
        reason = "there is no matmul of a weight and an activation"
        if exemptions:
            reason = f"it skips {'; and '.join(exemptions)}"
        warn_once_per_job(
            f"{options.caller}: precision='float8' acts like 'bfloat16', because {reason}.",
            NoEffectWarning,
        )
        return []
    summary = (
        f"float8 applies to {counted(len(shapes), 'matmul')} with weights of "
        f"{abridged(dict.fromkeys(shapes), 6)}, at {abridged(dict.fromkeys(float8_lines), 8)}"
    )
    messages = [summary, *(f"float8 skips {exemption}" for exemption in exemptions)]
    if options.fsdp_codec is not None:
        messages.append(
            "fsdp_codec= rounds these weights too, which FSDP would gather in fp8 anyway"
        )
    return messages
