"""Turns the user's ``source`` argument of ``load`` or ``export`` into a ``WeightSource``.

The argument may be a training run's folder, an Orbax checkpoint, ``safetensors`` files, the name of
a model on the Hugging Face Hub, or a tree of arrays.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import jax

from jdml._typing import PyTree
from jdml.runtime import storage
from jdml.runtime.messages import all_gather
from jdml.weights.loading.orbax_folders import find_orbax_checkpoint
from jdml.weights.loading.run_steps import find_checkpoint
from jdml.weights.loading.runs import CheckpointSource, StepChoice
from jdml.weights.loading.source import WeightSource
from jdml.weights.names import NamedLeaf
from jdml.weights.translation import TensorTranslation

if TYPE_CHECKING:
    from jdml.weight_files.hub import HubName

type SourceLocation = str | os.PathLike[str] | Sequence[str | os.PathLike[str]] | PyTree

_OUTPUTS = "outputs"  # the conventional folder of a script's results


def open_source(
    caller: str,
    given: SourceLocation,
    leaves: Sequence[NamedLeaf],
    step: StepChoice = None,
    ema: bool | None = None,
    translation: TensorTranslation | None = None,
) -> WeightSource:
    """Opens a source without reading any tensor values.

    Args:
      caller: The prefix of error messages.
      given: The location that the user passed.
      leaves: The model's leaves, which translate checkpoint paths to weight names.
      step, ema: Select a checkpoint, and a run's moving average.
      translation: The user's options, which show how they name a checkpoint's arrays.
    """
    # These imports are lazy, so that importing the Trainer does not import the pretrained models.
    from jdml.weights.loading.files import SafetensorsSource
    from jdml.weights.loading.orbax_source import OrbaxSource
    from jdml.weights.loading.trees import TreeSource

    expects_run = step is not None or ema is not None
    if _is_tree(given):
        source: WeightSource = TreeSource(caller, given, leaves)
    elif not expects_run and (on_hub := _parse_hub_path(given)):
        return _download(caller, str(given), *on_hub)
    else:
        locations = given if isinstance(given, list | tuple) and given else [given]
        paths = [_resolve_existing_path(caller, x) for x in locations]
        # Looking for checkpoints below a file would waste requests to a bucket. The hosts look
        # together, so all do if any has a folder.
        is_folder = len(paths) == 1 and any(all_gather(paths[0].is_dir(), "listing checkpoints"))
        if is_folder and (saved := find_checkpoint(paths[0], step)):
            return CheckpointSource(saved, ema, leaves, translation)
        if is_folder and (found := find_orbax_checkpoint(caller, paths[0], step)):
            if ema is not None:
                raise ValueError(
                    f"{caller}: ema= is for runs of jdml, but {found.folder} is a plain Orbax "
                    "checkpoint; leave it out, and select a moving average with rename=."
                )
            return OrbaxSource(caller, found, leaves)
        source = SafetensorsSource(caller, paths)
    if expects_run:
        raise ValueError(
            f"{caller}: step= and ema= choose among the weights of a run, but "
            f"{source.description} is not a run; leave them out."
        )
    return source


def _is_tree(given: Any) -> bool:
    """Tells a container of arrays from a path, a list of paths, and a single array."""
    return isinstance(given, Mapping) or any(
        x is not given and hasattr(x, "shape") for x in jax.tree.leaves(given)
    )


def _parse_hub_path(given: Any) -> tuple[HubName, str] | None:
    """Parses ``owner/name`` or ``owner/name/path``, unless it looks like a mistyped local path."""
    from jdml.weight_files.hub import RUNS, parse_hub_path

    found = parse_hub_path(given) if isinstance(given, str) else None
    if found is None or found[0].name.endswith(".safetensors"):
        return None
    # The name of a run that does not exist yet is not sent to the hub.
    model = found[0]
    owner = model.name.partition("/")[0]
    is_output = owner == _OUTPUTS and model.revision is None
    return None if is_output or owner == RUNS or Path(owner).exists() else found


def _download(caller: str, given: str, model: HubName, path: str) -> WeightSource:
    from jdml.weight_files.hub import download_model
    from jdml.weights.loading.files import SafetensorsSource

    try:
        downloaded = download_model(model, path)
    except (ValueError, ConnectionError, ImportError) as error:
        raise FileNotFoundError(
            f"{caller}: there is no file or folder {given} in {Path.cwd()}. It could not be "
            f"downloaded from the Hugging Face Hub either ({error})."
        ) from None
    source = SafetensorsSource(caller, [downloaded.file])
    source.description = given
    source.may_lack_files = downloaded.is_cache_only
    return source


def _resolve_existing_path(caller: str, given: Any) -> Path:
    from jdml.weight_files.hub import RUNS

    if not isinstance(given, str | os.PathLike):
        raise ValueError(
            f"{caller}: the source is a {type(given).__name__}; expected the path of a checkpoint "
            "or of safetensors, a list of such files, a name on the hub, or a tree of arrays."
        )
    path = storage.as_path(given).expanduser()
    with storage.explained(path) if storage.scheme_of(path) else contextlib.nullcontext():
        storage.refresh(path)
        exists = path.exists()
    if not exists:
        owner = Path(path.parts[0])
        is_ambiguous = len(path.parts) == 2 and not path.is_absolute() and owner.exists()
        hint = (
            f" Because {owner} exists here, this is not taken for a name on the hub; for such a "
            "model, pass the result of huggingface_hub.snapshot_download(name)."
        )
        if owner.name in (RUNS, _OUTPUTS):
            hint = f" Check that the run has started, and that it was started in {Path.cwd()}."
        elif not is_ambiguous:
            hint = (
                " A name on the hub begins with its owner: owner/name."
                if len(path.parts) == 1
                else ""
            )
        raise FileNotFoundError(f"{caller}: there is no file or folder {path}.{hint}")
    return path
