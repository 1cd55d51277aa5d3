"""Implements ``jdml.export``, which writes any model that ``jdml.load`` can read."""

import functools
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import jax
from rich.console import Console

from jdml.runtime.attendance import require_all_processes
from jdml.runtime.console import print_message
from jdml.runtime.hosts import initialize
from jdml.weights.exporting.checks import check_model, find_optimizer_fields
from jdml.weights.exporting.options import ExportOptions, as_destination
from jdml.weights.grouping import Split, Stack
from jdml.weights.loading.opening import SourceLocation
from jdml.weights.model_structure import split_model
from jdml.weights.translation import NameSelector, Rename, TensorTranslation, Transpose


def export(
    model: Any,
    path: str | os.PathLike[str],
    *,
    dtype: jax.typing.DTypeLike | None = None,
    like: SourceLocation | None = None,
    rename: Rename | None = None,
    skip: NameSelector | None = None,
    missing_ok: bool = False,
    stack: Stack | None = None,
    split: Split | None = None,
    transpose: Transpose | None = None,
    reshape: NameSelector | None = None,
    grow: NameSelector | None = None,
    new_names: Rename | None = None,
    drop: NameSelector | None = None,
    config: Mapping[str, Any] | None = None,
    console: Console | None = None,
) -> Path:
    """Writes a model's parameters and statistics as ``safetensors``, named like ``head/kernel``.

    With ``like`` it is the inverse of :func:`load`: the file has the source's names, layouts and
    dtypes, and a folder also gets its configuration and tokenizer. Tensors that the model lacks are
    copied, and printed lines name them and the weights that the source lacks. LoRA adapters are
    merged, all copies of a tied weight get its values, and dequantized weights stay dequantized.

    Every process of a job makes the same call; if only process 0 does, the job ends with an error.
    Process 0 writes in blocks, so the model need not fit on one host. An earlier export stays until
    the new one is checked and complete.

    Examples:
      >>> import tempfile, jdml
      >>> from flax import nnx
      >>> with tempfile.TemporaryDirectory() as folder:
      ...     print(jdml.export(nnx.Linear(3, 2, rngs=nnx.Rngs(0)), folder).name)
      model.safetensors

    Args:
      model: An NNX or Equinox module, Linen's variables, or a pytree of arrays, in any sharding. A
        Flax ``TrainState`` is written without its ``opt_state`` and ``step``. After
        ``jdml.jit(workers=)``, take the model from ``step.consensus(state)``.
      path: A file that ends in ``.safetensors``, or a folder; on a disk or in a bucket. In a folder
        the file is ``model.safetensors``, unless the library of ``like`` looks for another name.
        More than 50 GB go into several files with an index, as in ``transformers``.
      dtype: The dtype of all floats of 16 bits or more, such as ``"bfloat16"``; the scales of a
        quantized source keep theirs. By default that of the model. With ``like`` it is that of the
        source, unless rounding to it would lose more than a tenth of the model's change.
      like: The source that ``load`` has read, unless that is a run.
      rename: As it was given to ``load``.
      skip: As it was given to ``load``. A skipped weight of the model is written all the same.
      missing_ok: As it was given to ``load``. An export always allows missing weights.
      stack: As it was given to ``load``. Each layer is written as a tensor, also of a new weight.
      split: As it was given to ``load``.
      transpose: As it was given to ``load``; it also applies to new weights.
      reshape: As it was given to ``load``.
      grow: As it was given to ``load``. A grown weight is written in its new size.
      new_names: Like ``rename``, but from the model's names to the file's, for the weights that
        the source lacks. Each such parameter needs a name, unless the source has the model's
        own names.
      drop: Patterns, or a function, for names in the file that are to be left out.
      config: Fields that replace those of the source's ``config.json``. A new ``num_labels`` or
        ``id2label`` removes the label fields that conflict with it. Its dtype follows the tensors'.
      console: Where to print; by default the standard output of process 0.

    Returns:
      The file, or the index of several files.

    Raises:
      ValueError: ``model`` is not a single model with values, has NaN parameters, differs between
        processes, overflows ``dtype`` or does not fit ``like``; or the readers of ``like`` would
        ignore a weight.
      SystemExit: a signal has stopped ``fit``, and the script has not read ``result.finished``.
      OSError: the source cannot be read, or the file cannot be written.

    Warns:
      JdmlWarning: a parameter is infinite, or the readers of ``like`` may misread the folder.
    """
    # Imported lazily, because it imports the code for pretrained models.
    from jdml.weights.exporting.export import export_weights

    check_model(model)
    destination = as_destination(path)
    translation = TensorTranslation(
        rename, skip, transpose, reshape, missing_ok, "export", grow, stack, split
    )
    options = ExportOptions(like, translation, new_names, drop, config, dtype)
    initialize()
    require_all_processes("export")
    log = functools.partial(print_message, console)
    form, params, state = split_model(model)
    omitted_fields = find_optimizer_fields(model)
    with jax.set_mesh(None):  # the caller's mesh may have other devices than the model
        return export_weights(
            form, (params, state), destination, options, log=log, omitted_fields=omitted_fields
        )
