"""Migrates the exports, adapters and run folders that ``load`` and ``jdml export`` read.

Early versions of the commands saved models and adapters without a record of their step and base.
They kept no ``tokenizer/`` in a run's folder, and ``jdml train`` wrote ``config.yaml`` only into
``--out``.
"""

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Literal, NamedTuple

Fields = Mapping[str, Any]


class TokenizerOrigin(NamedTuple):
    """Where the tokenizer's files of a run come from.

    Attributes:
      kind: All files of the model or folder ``name``; those of the byte tokenizer; the chat files
        of the run's saved model; the base model's chat files for the template ``name``; or none.
      name: The value of the option that ``kind`` needs, if any.
    """

    kind: Literal["folder", "bytes", "saved", "template", "none"]
    name: Any = None


def find_pretraining_tokenizer(
    options: Fields, holds_tokens: Callable[[Any], bool]
) -> TokenizerOrigin:
    """Infers the tokenizer of a run of ``jdml train`` that has not kept it."""
    if source := options.get("tokenizer") or options.get("published"):
        return TokenizerOrigin("folder", source)
    data = options.get("data") or ()
    has_ids = any(map(holds_tokens, data if isinstance(data, list | tuple) else [data]))
    return TokenizerOrigin("bytes" if options and not has_ids else "none")


def find_fine_tuning_tokenizer(options: Fields, has_saved_files: bool) -> TokenizerOrigin:
    """Infers the chat files of a run of ``jdml finetune`` that has not kept them."""
    if has_saved_files:
        return TokenizerOrigin("saved")
    template = options.get("template")
    return TokenizerOrigin("none" if str(template) == "none" else "template", template)


def read_method_options(
    folder: Path, out: Path, read: Callable[[Path], dict[str, Any]]
) -> dict[str, Any]:
    """Returns the options of a method's subfolder of ``--out``, wherever they were written."""
    return read(folder) or read(out)


def infer_adapter_record(options: Fields, config: Fields) -> dict[str, Any]:
    """Returns the record of a run's adapters that have none, from its newest checkpoint."""
    # After --adapter, the checkpoint's checksum also covers the initial adapters.
    base = None if options.get("adapter") else config.get("weights")
    return {"frozen_dtype": config.get("frozen_dtype"), "base": base}


def may_hold_step(record: object | None, is_last_step: bool) -> bool:
    """Checks for a run's ``model/`` without a record, which was saved when a run finished."""
    return record is None and is_last_step


def is_hidden_export(metadata: Fields) -> bool:
    """Checks whether a ``model.safetensors`` that a shard index hides is an export.

    jdml 0.5 and earlier left the index of the folder's previous model in place.
    """
    return metadata.get("format") == "flax"
