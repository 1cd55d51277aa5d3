"""Opens the model of a run's folder: the one that it has saved, or its newest checkpoint."""

from pathlib import Path
from typing import Any

import jax
from flax import nnx
from jax.sharding import Mesh, NamedSharding

from jdml.models import Transformer, TransformerConfig, load_pretrained, load_tokenizer
from jdml.models.pretrained.narrow import FrozenDtype
from jdml.models.transformer.rotary import RopeScaling
from jdml.recipes.byte_tokenizer import NUM_BYTES, ByteTokenizer
from jdml.sharding import Rules, specs
from jdml.train import Checkpointer


def open_model(
    path: Path, mesh: Mesh, rules: Rules, frozen_dtype: FrozenDtype = "float32"
) -> tuple[Transformer, Any]:
    """Loads the decoder and the tokenizer of a folder.

    Args:
      path: Folder or hub name of a pretrained model; or the folder of a run. If the run
        has not saved a model in Hugging Face's format, its newest checkpoint is used.
      mesh: The mesh on which to place the model.
      rules: Logical names → mesh axes.
      frozen_dtype: As for ``load_pretrained``; a checkpoint is only read in float32.

    Raises:
      ValueError: there is no model, or there are several; the message names them.
    """
    for place in (path, path / "model"):
        if place.suffix == ".gguf" or not path.exists() or (place / "config.json").exists():
            model = load_pretrained(place, mesh, rules, frozen_dtype=frozen_dtype)
            return model, ByteTokenizer() if ByteTokenizer.is_in(place) else load_tokenizer(place)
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
    about = saved.metadata(step)
    fields = (about["config"] or {}).get("model")
    if not isinstance(fields, dict):
        raise ValueError(f"{folder}: its checkpoints do not contain the model's configuration.")
    if any("/lora/" in path for path in about["leaves"]):
        raise ValueError(
            f"{folder} contains only adapters, because its run has not finished. Run the same "
            "command again to complete it and save the model."
        )
    config = config_of(fields)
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


def config_of(fields: dict[str, Any]) -> TransformerConfig:
    """The configuration from JSON, with lists converted back to tuples."""
    values: dict[str, Any] = {
        name: tuple(value) if isinstance(value, list) else value for name, value in fields.items()
    }
    if isinstance(values.get("rope_scaling"), dict):
        values["rope_scaling"] = RopeScaling(**values["rope_scaling"])
    return TransformerConfig(**values)
