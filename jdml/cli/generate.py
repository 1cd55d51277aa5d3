"""Generates text with a trained model: ``jdml generate runs/fine_tune "What is JAX?"``.

The folder contains a pretrained model or a run of ``experiments/``. A pretrained model may also be
given by its name on Hugging Face's hub.
"""

import dataclasses
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Any

import jax
import numpy as np
import tyro
from flax import nnx
from jax.sharding import Mesh, NamedSharding

from jdml.models import Transformer, TransformerConfig, load_pretrained, load_tokenizer, write_text
from jdml.models.pretrained.narrow import FrozenDtype
from jdml.models.transformer.rotary import RopeScaling
from jdml.recipes.options import Count, Fraction, NotNegative, Options, Seed, run
from jdml.sharding import Rules, make_mesh, presets, specs, use_rules
from jdml.train import Checkpointer

NUM_BYTES = 256


@dataclasses.dataclass(frozen=True)
class Config(Options):
    """Generates text with a model, and prints it token by token."""

    folder: Annotated[Path, tyro.conf.Positional]
    """Folder of a run of experiments/fine_tune or train_lm, or of a pretrained model; or a .gguf
    file, or a model's name on Hugging Face's hub."""
    prompt: Annotated[str, tyro.conf.Positional]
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
    devices: Count = 1
    """Number of devices that shard the model's heads, hidden units and vocabulary."""
    frozen_dtype: FrozenDtype = "float32"
    """How the weights are stored: 4, 2, 1.06 or 0.56 bytes each."""


class ByteTokenizer:
    """A tokenizer in which every byte is a token, as in the texts of ``read_corpus``."""

    template = None
    stop: tuple[int, ...] = ()

    def encode(self, text: str) -> np.ndarray:
        """The UTF-8 bytes of the text, int32 [seq]."""
        return np.frombuffer(text.encode(), np.uint8).astype(np.int32)

    def decode(self, ids: Any) -> str:
        """The text, with U+FFFD for invalid bytes."""
        return bytes(ids).decode(errors="replace")


def main(config: Config) -> None:
    """Prints the text."""
    if config.devices > 1:
        jax.config.update("jax_num_cpu_devices", config.devices)
    sizes = {"data": 1, "fsdp": 1, "model": config.devices}
    mesh = make_mesh(sizes, devices=jax.devices()[: config.devices])
    rules = presets.fsdp_tensor()
    model, tokenizer = open_model(config.folder, mesh, rules, config.frozen_dtype)
    prompt: Any = sys.stdin.read() if config.prompt == "-" else config.prompt
    answers = tokenizer.template is not None and not config.continue_text
    if answers:
        prompt = [{"role": "user", "content": prompt}]
        if config.system is not None:
            prompt.insert(0, {"role": "system", "content": config.system})
    else:
        print(prompt, end="", flush=True)
    texts = write_text(
        model,
        tokenizer,
        [prompt],
        config.tokens,
        config.seed,
        temperature=config.temperature,
        top_p=config.top_p or None,
    )
    with use_rules(mesh, rules.replace(batch=None)):
        for (news,) in texts:
            print(news, end="", flush=True)
    print()


def open_model(
    path: Path, mesh: Mesh, rules: Rules, frozen_dtype: FrozenDtype = "float32"
) -> tuple[Transformer, Any]:
    """Loads the decoder and the tokenizer of a folder.

    Args:
      path: Folder or hub name of a pretrained model; or folder of a run of ``experiments/``. If the
        run has not saved a model in Hugging Face's format, its newest checkpoint is used.
      mesh: The mesh on which to place the model.
      rules: Logical names → mesh axes.
      frozen_dtype: As for ``load_pretrained``; a checkpoint is only read in float32.

    Raises:
      ValueError: there is no model, or there are several; the message names them.
    """
    for place in (path, path / "model"):
        if place.suffix == ".gguf" or not path.exists() or (place / "config.json").exists():
            return load_pretrained(place, mesh, rules, frozen_dtype=frozen_dtype), load_tokenizer(
                place
            )
    runs = [found.parent for found in [path / "checkpoints", *sorted(path.glob("*/checkpoints"))]]
    runs = [found for found in runs if (found / "checkpoints").is_dir()]
    if len(runs) != 1:
        found = f"several runs: {', '.join(map(str, runs))}; give one" if runs else "no model"
        raise ValueError(f"{path} holds {found}.")
    if frozen_dtype != "float32":
        raise ValueError(
            f"{path} holds only checkpoints, which are float32; leave out --frozen-dtype."
        )
    return _of_checkpoint(runs[0], mesh, rules)


def _of_checkpoint(folder: Path, mesh: Mesh, rules: Rules) -> tuple[Transformer, Any]:
    saved = Checkpointer(folder / "checkpoints", read_only=True)
    step = saved.latest_step()
    if step is None:
        raise ValueError(f"{folder} contains no complete checkpoint yet.")
    about = saved.about(step)
    fields = (about["config"] or {}).get("model")
    if not isinstance(fields, dict):
        raise ValueError(f"{folder}: its checkpoints do not contain the model's configuration.")
    if any("/lora/" in path for path in about["leaves"]):
        raise ValueError(
            f"{folder} contains only adapters, because its run has not finished. Run the same "
            "command again to complete it and save the model."
        )
    config = _shape(fields)
    if config.vocab_size != NUM_BYTES:
        raise ValueError(
            f"{folder}: the model has {config.vocab_size} token ids, but no tokenizer; use "
            "jdml.models.generate with token ids."
        )
    with nnx.use_eager_sharding(False):
        model = nnx.eval_shape(lambda: Transformer(config, rngs=nnx.Rngs(0)))
        graphdef, state = nnx.split(model)
        placed = jax.tree.map(
            lambda x, spec: jax.ShapeDtypeStruct(
                x.shape, x.dtype, sharding=NamedSharding(mesh, spec)
            ),
            state,
            specs(model, mesh, rules),
        )
        params = saved.restore({"params": nnx.to_pure_dict(placed)}, step).state["params"]
        return nnx.merge(graphdef, params), ByteTokenizer()


def _shape(fields: dict[str, Any]) -> TransformerConfig:
    """The configuration from JSON, with lists converted back to tuples."""
    values: dict[str, Any] = {
        name: tuple(value) if isinstance(value, list) else value for name, value in fields.items()
    }
    if isinstance(values.get("rope_scaling"), dict):
        values["rope_scaling"] = RopeScaling(**values["rope_scaling"])
    return TransformerConfig(**values)


def command(arguments: Sequence[str] | None = None) -> None:
    run(main, Config, prog="jdml generate", arguments=arguments)


if __name__ == "__main__":
    command()
