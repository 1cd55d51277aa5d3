"""Writes a model to a ``safetensors`` file, which programs without jdml read."""

import json
from collections.abc import Sequence
from pathlib import Path

import jax

from jdml._typing import PyTree
from jdml.sharding.host_arrays import is_key
from jdml.train.privacy import guarantee
from jdml.trainer.task.forms import ModelForm
from jdml.trainer.weights.names import leaves_of


def export_weights(
    form: ModelForm,
    params: PyTree,
    state: PyTree,
    path: Path,
    stage_layers: Sequence[int],
    is_void: bool,
) -> Path:
    """Writes all arrays but random keys; returns the file. All processes call it.

    The metadata map the other names of a tied weight to the stored one, as those of
    ``safetensors.torch.save_model`` do. ``jdml.keys.1`` has the keys of each name that cannot be
    split at its slashes, ``jdml.adapters.1`` the rank and alpha of adapters, and
    ``jdml.stages.1`` the ``stage_layers`` for which the user's own pipeline has arranged them.
    ``jdml.guarantee.1`` marks weights that have lost the guarantee of a private run (``is_void``).
    """
    # Importing the Trainer does not import the pretrained models.
    from jdml.models.adapters import own_model
    from jdml.models.pretrained.write_arrays import write_safetensors
    from jdml.trainer.weights.loading.files import STAGE_LAYERS

    file = path if path.suffix == ".safetensors" else path / "model.safetensors"
    leaves = leaves_of("export", params, state, form.shared)
    pairs = zip(leaves, jax.tree.leaves((params, state)), strict=True)
    arrays = {leaf.name: x for leaf, x in pairs if not is_key(x)}
    metadata = {alias: x.name for x in leaves if not x.is_random for alias in x.aliases}
    if keys := {x.name: x.keys for x in leaves if any("/" in key for key in x.keys)}:
        metadata["jdml.keys.1"] = json.dumps(keys)
    if form.adapters:
        metadata[own_model.VERSION] = json.dumps(form.adapters)
    if stage_layers:
        metadata[STAGE_LAYERS] = json.dumps(stage_layers)
    if is_void:
        metadata[guarantee.FORMAT] = guarantee.VOID
    write_safetensors(file, arrays, metadata)
    return file
