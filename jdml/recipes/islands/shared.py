"""The settings on which all islands of a job must agree.

Islands are independent machines that train one model through a shared folder or bucket (the store).
A joining island inherits the job's values for the options that its user omitted
(:func:`options_of_job`). Its :func:`shared_settings` are then compared with the job's.
"""

import dataclasses
import hashlib
import json
import math
import operator
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from jdml.islands.job.records import to_json
from jdml.migrations.islands import drop_later_defaults
from jdml.models import TransformerConfig
from jdml.models.transformer.config import config_of
from jdml.models.transformer.rotary import RopeScaling
from jdml.recipes.job.job import Job
from jdml.recipes.job.options import JobOptions
from jdml.recipes.parse.unset import is_left_out
from jdml.recipes.resolve.resolver import as_option, with_values

SHARED = (
    *("seed", "optimizer", "schedule", "momentum", "weight_decay", "clip"),
    *("rank", "targets", "alpha", "dropout"),
)
"""The options that must match on all islands, in addition to steps, model and weights.

Data, batch size, mesh and the training method within an island may differ.
"""

# The options that a joining island inherits. The learning rate and the warm-up have computed
# defaults, so they are inherited through the resolver instead.
_INHERITED = (
    *("seed", "optimizer", "momentum", "weight_decay", "clip"),
    *("schedule.decay", "schedule.final_fraction"),
)
_INHERITED_BY_FINETUNE = (
    *("model", "adapter", "frozen_dtype"),
    *("rank", "targets", "alpha", "dropout", "train_tokens"),
)

_OWN_FIELDS = {
    *("attention", "attention_block", "seq_order"),
    *("dtype", "matmul", "remat", "unroll", "flatten_tokens"),
}  # These model config fields only affect execution, so they may differ between islands.


def command_of(options: JobOptions) -> str:
    """The command's name in a store."""
    return "finetune" if options.fine_tuning else "train"


def as_bytes(files: Mapping[str, bytes | str]) -> dict[str, bytes]:
    """The tokenizer's files as they are stored."""
    return {name: x.encode() if isinstance(x, str) else x for name, x in files.items()}


def shared_settings(job: Job[Any], stored: Mapping[str, Any] | None) -> dict[str, Any]:
    """The JSON that the islands compare; ``stored`` is the ``run.json`` of the job to join."""
    given = json.loads(to_json(job.options))
    files = {name: hashlib.sha256(x).hexdigest()[:8] for name, x in as_bytes(job.files).items()}
    # In fine-tuning, the files hold the chat template. A job that started on plain text has none
    # yet.
    if job.options.fine_tuning and stored is not None and not stored["files"]:
        files = {}
    shared = {name: given[name] for name in SHARED if name in given} | {
        "command": command_of(job.options),
        "model": common_fields(json.loads(to_json(job.model_config))),
        "tokenizer": files,
    }
    return shared | ({"train_tokens": given["train_tokens"]} if given.get("train_tokens") else {})


def common_fields(shape: dict[str, Any]) -> dict[str, Any]:
    """The fields of a model that all islands must have in common."""
    defaults = json.loads(to_json(TransformerConfig()))
    rope_defaults = json.loads(to_json(RopeScaling(1.0)))
    common = drop_later_defaults(shape, defaults, rope_defaults)
    return {name: x for name, x in common.items() if name not in _OWN_FIELDS}


def options_of_job[OptionsT: JobOptions](
    given: OptionsT, spec: Mapping[str, Any]
) -> tuple[OptionsT, list[str]]:
    """Fills in omitted shared options from ``spec``, the stored job's ``run.json``.

    Returns:
      The completed options, and the inherited values formatted as command-line arguments.

    Raises:
      ValueError: the job belongs to the other command or has another dtype of frozen weights, or
        the given options do not go with those of the job.
    """
    job_info = spec.get("about")
    where = f"The job in {given.islands.store}"
    if not isinstance(job_info, dict) or job_info.get("recipe") not in ("train", "finetune"):
        # A custom script created the job. Any mismatch is reported when the island joins.
        return given, []
    if job_info["recipe"] != command_of(given):
        raise ValueError(
            f"{where} was created by jdml {job_info['recipe']}; use that command, or another store."
        )
    job_options = job_info["options"]
    finetune_names = _INHERITED_BY_FINETUNE if given.fine_tuning else ()
    values = _left_out(given, job_options, (*_INHERITED, *finetune_names))
    if spec["keep_all"] and not given.islands.keep_all:
        values["islands.keep_all"] = True
    if not given.fine_tuning:
        values |= _inherit_pretraining_options(given, job_options, config_of(job_info["model"]))
    elif job_options.get("template") == "none":  # a template itself is among the job's files
        values |= _left_out(given, job_options, ("template",))
    arguments = [as_option(name, value) for name, value in values.items()]
    try:
        options = with_values(given, values)
    except ValueError as error:
        raise ValueError(
            f"{where} has {' '.join(arguments)}, which causes an error here: {error}"
        ) from None
    dtype = options.frozen_dtype
    if (job_dtype := job_options.get("frozen_dtype", dtype)) != dtype:
        raise ValueError(f"{where} has --frozen-dtype {job_dtype}, not {dtype}; leave it out.")
    return options, arguments


def _left_out(given: Any, there: Mapping[str, Any], names: tuple[str, ...]) -> dict[str, Any]:
    """Returns the job's values (``there``) for omitted options whose local default differs."""
    values = {}
    for name in names:
        group, _, last = name.rpartition(".")
        value = (there.get(group, {}) if group else there).get(last)
        local_value = operator.attrgetter(name)(given)
        if is_left_out(local_value) and value not in (None, [], local_value):
            if name in ("adapter", "template"):
                value = Path(str(value))
            values[name] = tuple(value) if isinstance(value, list) else value
    return values


def _inherit_pretraining_options(
    given: Any, there: Mapping[str, Any], shape: TransformerConfig
) -> dict[str, Any]:
    """Returns the tokenizer and model options to inherit. Default model fields count as omitted.

    ``there`` holds the stored job's options, and ``shape`` is its model configuration.
    """
    if given.preset or given.published:
        return _left_out(given, there, ("tokenizer", "vocab_size"))
    # The model is inherited field by field, so only the tokenizer and vocabulary size of the job's
    # --preset or --published are needed.
    sets_vocabulary = any(there.get(name) for name in ("vocab_size", "preset", "published"))
    tokens = {
        "tokenizer": there.get("tokenizer") or there.get("published"),
        "vocab_size": shape.vocab_size if sets_vocabulary else None,
    }
    values = _left_out(given, tokens, tuple(tokens))
    defaults = TransformerConfig()
    for name in (field.name for field in dataclasses.fields(shape)):
        is_omitted = getattr(given.model, name) == getattr(defaults, name)
        inherits = is_omitted and getattr(defaults, name) != getattr(shape, name)
        if inherits and name not in (*_OWN_FIELDS, "vocab_size"):
            values[f"model.{name}"] = getattr(shape, name)
    # The default lengths may not fit into a small model.
    max_seq_len = values.get("model.max_seq_len", math.inf)
    if is_left_out(given.seq_len) and given.seq_len > max_seq_len:
        values["seq_len"] = max_seq_len
    tokens_after_prompt = max_seq_len - max(len(given.prompt.encode()), 1)
    default_tokens = type(given).sample_tokens
    if given.sample_tokens == default_tokens and default_tokens > tokens_after_prompt:
        values["sample_tokens"] = max(tokens_after_prompt, 0)
    return values
