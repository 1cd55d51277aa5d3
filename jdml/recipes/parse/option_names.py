"""Resolves aliases of command-line options, and suggests alternatives for unknown names."""

import difflib
from collections.abc import Collection

from jdml.recipes.parse.fields import Key, spelled
from jdml.recipes.parse.overrides import Entry

ALIASES = {
    "learning-rate": ("schedule.peak",),
    "lr": ("schedule.peak", "learning-rate"),
    "batch-size": ("batch",),
    "max-length": ("seq-len", "seq"),
    "output-dir": ("out",),
}
"""Each name stands for the first of these options that a command has."""

# Maps options of TRL, PEFT and Axolotl to (the nearest options of jdml, how the meaning differs).
# Alternative names are separated by spaces.
_FOREIGN_OPTIONS = {
    "model_name_or_path base_model base_model_name_or_path": ("published model", ""),
    "dataset_name dataset datasets train_file": ("data", ""),
    "dataset_config dataset_config_name": ("subset", ""),
    "dataset_train_split": ("split", ""),
    "dataset_test_split test_datasets": ("validation", "which takes files or datasets"),
    "dataset_text_field": ("column", ""),
    "dataset_prepared_path": ("prepared", ""),
    "val_set_size": ("holdout", "a fraction of the data"),
    "chat_template chat_template_path": ("template", "which takes a file"),
    "max_seq_length sequence_len": ("seq-len", ""),
    "packing sample_packing": ("seq-len", "since documents are always packed into rows"),
    "assistant_only_loss completion_only_loss train_on_inputs": (
        "show",
        "which prints the loss mask: the answers of conversations, and all of a text",
    ),
    "per_device_train_batch_size per_device_eval_batch_size micro_batch_size": (
        "batch",
        "the global batch size: the per-device batch size × devices × accumulation steps",
    ),
    "gradient_accumulation_steps": (
        "accumulate",
        "which splits --batch into that many micro-batches",
    ),
    "num_train_epochs num_epochs": ("epochs", ""),
    "max_steps": ("steps", ""),
    "warmup_ratio": ("schedule.warmup-steps", "a number of steps"),
    "lr_scheduler_type lr_scheduler": ("schedule.decay", ""),
    "optim": ("optimizer", ""),
    "max_grad_norm": ("clip", ""),
    "lora_r r": ("rank", ""),
    "use_peft": ("rank", "since adapters are the default; 0 trains all weights"),
    "lora_alpha": ("alpha", ""),
    "lora_dropout": ("dropout", ""),
    "lora_target_modules target_modules lora_target_linear": ("targets", ""),
    "lora_model_dir": ("adapter", ""),
    "bf16 fp16 torch_dtype": ("dtype model.dtype", "with the value bfloat16"),
    "load_in_4bit": ("frozen-dtype", "with the value nf4"),
    "load_in_8bit": ("frozen-dtype", "with the value int8"),
    "gradient_checkpointing": ("remat model.remat", "with the value full"),
    "fsdp deepspeed": ("mesh.fsdp", "the number of devices that shard the model"),
    "eval_steps eval_strategy": ("eval-every", "a number of steps"),
    "save_steps save_strategy": ("save-every", "a number of steps"),
    "save_total_limit": ("keep", ""),
    "load_best_model_at_end": ("best", ""),
    "early_stopping_patience": ("early-stopping", ""),
    "trainable_token_indices": ("train-tokens", ""),
    "resume_from_checkpoint": ("resume", "though the same command resumes by default"),
    "report_to wandb_project": ("wandb", "which takes a project, or --tensorboard"),
}


def key_of(name: str) -> Key:
    return tuple(name.removeprefix("--").replace("-", "_").split("."))


def resolved(key: Key, known: Collection[Key], dashes: str = "") -> Key:
    """Returns the canonical key of an option or alias.

    Raises:
      ValueError: the option is unknown. The message suggests the closest one, with ``dashes`` as
        its prefix.
    """
    for one in (key, *map(key_of, ALIASES.get(spelled(*key), ()))):
        if one in known:
            return one
    given, names = spelled(*key), [spelled(*one) for one in known]
    prefix = dashes if given[:1] != "-" else ""
    line = f"{prefix}{given} is not an option"
    for theirs, (ours, difference) in _FOREIGN_OPTIONS.items():
        nearest = [dashes + name for name in ours.split() if name in names]
        # Only commands with LoRA adapters have --targets. In the others, --rank is a codec's rank.
        if key[-1] in theirs.split() and nearest and (ours != "rank" or "targets" in names):
            advice = ", ".join(filter(None, (nearest[0], difference)))
            raise ValueError(f"{line}; the nearest is {advice}.")
    names += [alias for alias, options in ALIASES.items() if set(options) & set(names)]
    # Match the last component first, in case the group was omitted or wrongly indented.
    nearest = [name for name in names if name.split(".")[-1] == spelled(key[-1]).lower()][:3]
    nearest = nearest or difflib.get_close_matches(given.lower(), names, n=1)
    guesses = " or ".join(dashes + name for name in nearest)
    raise ValueError(f"{line}; {f'perhaps you meant {guesses}' if nearest else 'see --help all'}.")


def check_same(entry: Entry, earlier: Entry | None) -> None:
    """Raises a ``ValueError`` if two names of one option have different values."""
    if earlier and earlier.name != entry.name and earlier.value != entry.value:
        raise ValueError(
            f"{earlier.name} {earlier.value} and {entry.name} {entry.value} are the same option; "
            "give one of them."
        )
