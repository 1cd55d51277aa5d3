"""Saves the model of a job of islands that ``jdml train`` or ``jdml finetune`` has begun."""

from pathlib import Path
from typing import Any

import jax
from flax import nnx

from jdml.islands.export import with_weights
from jdml.islands.job import Anchor, Job
from jdml.models import (
    Transformer,
    add_lora,
    check_export,
    load_adapters,
    load_pretrained,
    save_adapters,
    save_pretrained,
)
from jdml.recipes.trained_model import config_of
from jdml.sharding import make_mesh, presets
from jdml.sharding.paths import leaves_with_paths
from jdml.train.saving.digest import digest_arrays


def is_recipe(job: Job) -> bool:
    """Whether the job describes its model, as the two commands do."""
    about = job.spec.get("about")
    return isinstance(about, dict) and about.get("recipe") in ("train", "finetune")


def export_model(
    job: Job,
    out: Path,
    base: str | None = None,
    dtype: str | None = None,
    adapter: Path | None = None,
) -> Anchor:
    """Saves the model after the last committed round in Hugging Face's format; returns its anchor.

    Adapters are merged into the model, and are also saved in ``out/adapters``.

    Args:
      job: A job for which :func:`is_recipe` holds.
      out: The folder.
      base: The pretrained model, if it is not where the job's ``--model`` says.
      dtype: As ``--save-dtype`` of ``jdml finetune``; by default the job's.
      adapter: The adapters that the job began with, if they are not where its ``--adapter`` says.

    Raises:
      ValueError: the pretrained model has other weights than the job's; ``transformers`` has no
        such model; the store is damaged.
    """
    about = job.spec["about"]
    options, files = about["options"], {name: job.file(name) for name in job.spec["files"]}
    if adapter and not options.get("adapter"):
        raise ValueError(f"The job in {job.store.name} began without --adapter; leave it out.")
    if about["recipe"] == "finetune":
        model = _pretrained(job, base or options["model"], adapter or options["adapter"], options)
        is_narrow = options["frozen_dtype"] != "float32"
        dtype = dtype or options["save_dtype"] or ("base" if is_narrow else None)
        dtype = model.origin.dtype if dtype == "base" and model.origin else dtype
    elif base or dtype == "base":
        raise ValueError(
            f"The job in {job.store.name} is one of jdml train, which has no pretrained model; "
            f"leave out {'--model' if base else '--dtype base'}."
        )
    else:
        with nnx.use_eager_sharding(False):
            model = nnx.eval_shape(lambda: Transformer(config_of(about["model"]), rngs=nnx.Rngs(0)))
    check_export(model, out, dtype=dtype)
    anchor = job.newest()
    graphdef, params = nnx.split(model)
    model = nnx.merge(graphdef, with_weights(params, job, anchor))
    save_pretrained(model, out, dtype=dtype, merge_adapters=True, files=files)
    if options.get("rank") and about["recipe"] == "finetune":
        save_adapters(model, out / "adapters")
    return anchor


def _pretrained(job: Job, path: str, adapter: Any, options: dict[str, Any]) -> Transformer:
    """The model as the islands had it before the first round."""
    mesh = make_mesh({"data": 1, "fsdp": 1, "model": 1}, devices=jax.devices()[:1])
    try:
        model = load_pretrained(
            path, mesh, presets.fsdp_tensor(), frozen_dtype=options["frozen_dtype"]
        )
        model = load_adapters(model, adapter) if adapter else model
    except (OSError, ValueError) as error:
        began = [f"--{name} {options[name]}" for name in ("model", "adapter") if options[name]]
        raise ValueError(
            f"The job began with {' and '.join(began)}; give the path on this machine. {error}"
        ) from error
    if not options["rank"]:
        return model
    if not adapter:
        model = add_lora(model, options["rank"], alpha=options["alpha"], targets=options["targets"])
    trained = {path for path, _, _ in job.spec["leaves"]}
    frozen = [x for path, x in leaves_with_paths(nnx.state(model)) if path not in trained]
    if f"{sum(digest_arrays(frozen)) % 2**64:016x}" != job.spec["frozen"]:
        raise ValueError(
            f"{path} has other weights than the model for which the adapters in {job.store.name} "
            f"were trained; give --model a copy of {options['model']} as the islands had it."
        )
    return model
