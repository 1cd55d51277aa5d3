"""Writes the model of a run, of a store or of adapters to a folder in Hugging Face's format."""

import dataclasses
from pathlib import Path

import jax

from jdml.models import check_export
from jdml.recipes.export.load import ModelChoice, open_trained
from jdml.recipes.export.save import Record, choose_dtype, read_record, save_model
from jdml.recipes.privacy.statement import CARD, loss_of
from jdml.runtime.storage import as_path, list_folder
from jdml.sharding import make_mesh, presets

ARRAYS = "weights.npz"
"""The file of ``jdml islands export --arrays``."""

_OF_MODELS = ("config.json", ".safetensors", ".index.json", "checkpoints", "run.json")
"""File name suffixes that identify a model, a run or an island store."""


def export(
    path: Path,
    out: Path,
    choice: ModelChoice,
    dtype: str | None = None,
    *,
    allow_other_files: bool = False,
) -> tuple[str, ...]:
    """Saves a model, with its adapters merged and also in ``out/adapters``.

    Args:
      path, choice: As for ``open_trained``.
      out: A new or empty folder, or that of an earlier export.
      dtype: As ``--save-dtype`` of ``jdml finetune``; by default that of the training.
      allow_other_files: Whether ``out`` may hold files that are not part of a model, run or store.

    Returns:
      Messages to show to the user.

    Raises:
      ValueError: ``out`` may not be replaced; ``transformers`` has no such model; or as
        ``open_trained``.
    """
    out = as_path(out)
    _check_destination(out, allow_other_files)
    mesh = make_mesh({"data": 1, "fsdp": 1, "model": 1}, devices=jax.devices()[:1])
    trained = open_trained(path, choice, mesh, presets.fsdp_tensor(), prefer_checkpoint=True)
    model, options, held = trained.model, trained.options, trained.record
    dtype = choose_dtype(model, dtype or options.get("save_dtype"), "--dtype")
    check_export(model, out, dtype=dtype)
    record = dataclasses.replace(held, is_export=True, frozen_dtype=None, base=None)
    inputs = choice.adapter, options.get("model"), options.get("adapter")
    # The option "model" of jdml train is a configuration.
    paths = [x for x in inputs if isinstance(x, str | Path)]
    save_model(model, out, out / "adapters", record, dtype, trained.files, paths)
    return (*trained.notes, *loss_of(record.privacy))


def _check_destination(out: Path, allow_other_files: bool) -> None:
    """Raises ``ValueError`` if ``out`` holds conflicting files that no earlier export wrote."""
    for folder in (out, out / "adapters"):
        names = [x.name for x in list_folder(folder)] if folder.is_dir() else []
        names = [x for x in names if x not in ("adapters", ARRAYS, CARD) and not x.startswith(".")]
        if allow_other_files:
            names = [name for name in names if name.endswith(_OF_MODELS)]
        if names and not (read_record(folder) or Record()).is_export:
            raise ValueError(
                f"{folder} holds files that jdml export did not write, such as {names[0]}; give "
                "--out a new or empty folder."
            )
