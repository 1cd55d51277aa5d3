"""Generates text with a trained model: ``jdml generate runs/fine_tune "What is JAX?"``.

The folder contains a run, a store, adapters or a pretrained model, which may also be given by its
name on Hugging Face's hub.
"""

import dataclasses
import functools
import sys
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Annotated, Any

import jax

from jdml.compiler.fallback import call_with_fallback
from jdml.models import write_text
from jdml.models.pretrained.quantized_shapes import FrozenDtype
from jdml.models.transformer.config import Dtype
from jdml.plan.decoder.layers import get_kv_rule_overrides
from jdml.recipes.export.load import ModelChoice, open_trained
from jdml.recipes.export.placement import Placement
from jdml.recipes.options import Count, Fraction, NotNegative, Seed, run
from jdml.recipes.parse.fields import POSITIONAL
from jdml.recipes.parse.unset import auto_default, is_unset
from jdml.runtime.out_of_memory import needing_memory
from jdml.runtime.printable import printable
from jdml.sharding import presets, use_rules


@dataclasses.dataclass(frozen=True)
class Config(ModelChoice):
    """Generates text with a model, and prints it token by token."""

    folder: Annotated[Path, POSITIONAL]
    """Folder of a run of jdml train or jdml finetune, of adapters, or of a pretrained model; a
    store of islands; a .gguf file; or a model's name on Hugging Face's hub."""
    prompt: Annotated[str, POSITIONAL]
    """The question, or the beginning of the text; - reads it from the standard input."""
    system: str | None = None
    """System prompt for a chat model."""
    continue_text: bool = False
    """Let a chat model continue the text instead of answering."""
    tokens: Count = 256
    """Maximum number of tokens to generate."""
    temperature: NotNegative = 0.7
    """Sampling temperature; 0 always selects the most likely token."""
    top_p: Fraction = 0.95
    """Sample from the most likely tokens whose probabilities sum to this value."""
    seed: Seed = 0
    """Seed of the sampling."""
    devices: Count = auto_default(1)
    """Devices that shard the model (tensor parallelism); by default the fewest that hold it."""
    frozen_dtype: FrozenDtype | None = None
    """How the weights are stored: 4, 2, 1.06 or 0.56 bytes each. By default the widest that is
    of use and fits; for a checkpoint or adapters, as in their training."""
    dtype: Dtype | None = None
    """Dtype of activations; by default float32 on a CPU, bfloat16 on an accelerator, and float16
    on a GPU without bfloat16, such as the T4."""


def main(config: Config) -> None:
    """Prints the text."""
    if config.devices > 1:
        jax.config.update("jax_num_cpu_devices", config.devices)
    remedy = "use a narrower --frozen-dtype, more --devices, a shorter prompt or fewer --tokens"
    with needing_memory("jdml generate", remedy):
        _write(config)


def _print_texts(texts: Iterable[Sequence[str]]) -> int:
    """Prints the text of each new token as it arrives, and returns their number."""
    num_tokens = 0
    for (new_text,) in texts:
        print(printable(new_text), end="", flush=True)
        num_tokens += 1
    return num_tokens


def _write(config: Config) -> None:
    num_devices = None if is_unset(config.devices) else config.devices
    placement = Placement(jax.devices(), config.tokens, num_devices, config.dtype)
    rules = presets.fsdp_tensor()
    trained = open_trained(config.folder, config, placement, rules, config.frozen_dtype)
    mesh = trained.model.embed.embedding.get_value().sharding.mesh
    tokenizer = trained.tokenizer()
    for note in trained.notes:
        print(printable(note), file=sys.stderr)
    prompt: Any = sys.stdin.read() if config.prompt == "-" else config.prompt
    is_chat = tokenizer.template is not None and not config.continue_text
    if config.system is not None and not is_chat:
        reason = "--continue-text skips it" if tokenizer.template else f"{config.folder} has none"
        raise ValueError(f"--system needs a chat template, and {reason}; leave out --system.")
    if is_chat and trained.record.seq_len:  # only jdml train records it
        print("Using the chat template; for plain text, give --continue-text.", file=sys.stderr)
    if is_chat:
        prompt = [{"role": "user", "content": prompt}]
        if config.system is not None:
            prompt.insert(0, {"role": "system", "content": config.system})
    else:
        print(printable(prompt), end="", flush=True)
    write = functools.partial(
        write_text,
        trained.model,
        tokenizer,
        [prompt],
        config.tokens,
        config.seed,
        temperature=config.temperature,
        top_p=config.top_p or None,
    )
    replicated = get_kv_rule_overrides(trained.model.config, mesh.shape["model"])
    length = len(tokenizer.prompt(prompt) if is_chat else tokenizer.encode(prompt))
    with use_rules(mesh, rules.replace(batch=None, **replicated)):
        length += call_with_fallback("jdml generate", mesh, lambda: _print_texts(write()))
    print()
    # A training sequence has seq_len + 1 tokens, because its last token is only a target.
    if (seq_len := trained.record.seq_len) and length > seq_len + 1:
        print(
            f"Warning: the text has {length:,} tokens, but the model was trained on sequences of "
            f"{seq_len:,} (--seq-len); it gets worse beyond them.",
            file=sys.stderr,
        )


def command(arguments: Sequence[str] | None = None) -> None:
    run(main, Config, prog="jdml generate", arguments=arguments)
