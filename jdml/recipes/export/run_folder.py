"""Reads the folder of a run of ``jdml train`` or ``jdml finetune``; it may be read-only.

``load.py`` uses this to find a run's checkpoints, options and tokenizer. ``jdml train`` gives each
distributed training method a subfolder of ``--out``. The first method to run there saves its model
in ``--out`` itself.
"""

import dataclasses
import functools
from pathlib import Path
from typing import Any, NamedTuple

import jax
from flax import nnx

from jdml.migrations import exports
from jdml.models import Transformer, load_tokenizer
from jdml.models.pretrained.companions import read_companions
from jdml.partition.tokens import holds_tokens
from jdml.recipes.export.byte_tokenizer import ByteTokenizer
from jdml.recipes.export.save import Files, Record, kept_tokenizer
from jdml.recipes.finetune.options import FinetuneOptions
from jdml.recipes.pretrain.options import PretrainOptions
from jdml.recipes.privacy.statement import of_island
from jdml.recipes.resolve.run_metadata import first_method_in, saved_options
from jdml.runtime.storage import as_epath, list_folder, scheme_of
from jdml.sharding.paths import leaves_with_paths
from jdml.train import Checkpointer
from jdml.train.privacy.guarantee import FORMAT, VOID_MESSAGE, is_privacy_void
from jdml.train.saving.inputs import get_per_worker_paths
from jdml.train.saving.trained_model import TrainedModel, find_results
from jdml.weight_files.folder import GENERATION, TEMPLATE
from jdml.weight_files.hub import local_path


class Checkpoint(NamedTuple):
    """One saved step in ``checkpoints/`` or ``best/``. ``about`` is its metadata."""

    saved: Checkpointer
    step: int
    about: dict[str, Any]

    @property
    def config(self) -> dict[str, Any]:
        """The options that a resumed run must share, the model's shape, and the planned steps."""
        return self.about["config"] or {}

    @property
    def record(self) -> Record:
        """The record of a model that is saved from this checkpoint."""
        privacy = self.config.get("privacy")
        # A script that continued the run has voided the guarantee, although the copied
        # configuration still lists it.
        if is_privacy_void(self.about):
            privacy = {FORMAT: VOID_MESSAGE}
        elif privacy:
            privacy = of_island(self.config.get("island", {}).get("name"), privacy)
        return dataclasses.replace(Record.of_checkpoint(self.step, self.about), privacy=privacy)

    def is_held_by(self, record: Record | None) -> bool:
        """Whether a saved model with this record has the parameters of this checkpoint."""
        return record is not None and Record(record.step, record.checkpoint) == self.record

    @property
    def shapes(self) -> dict[str, tuple[int, ...]]:
        """The shapes of the trained parameters, by their paths in the model."""
        return {
            path.removeprefix("params/"): tuple(leaf["shape"])
            for path, leaf in self.about["leaves"].items()
            if path.startswith("params/")
        }

    def restore_into(self, model: Transformer) -> Transformer:
        """Returns the model with this checkpoint's trained parameters, deleting the old arrays."""
        graphdef, state = nnx.split(model)
        leaves = dict(leaves_with_paths(state))
        # Map each parameter's path in the model to the checkpoint path from which it is read.
        results = find_results(self.about)
        sources = {path: results.get(f"params/{path}", f"params/{path}") for path in self.shapes}
        per_worker = set(get_per_worker_paths(self.about)).difference(sources.values())
        for path, source in sources.items():
            leaf, shape = leaves.get(path), tuple(self.about["leaves"][source]["shape"])
            # A per-worker parameter is saved with an extra leading worker dim.
            if leaf is None or leaf.shape not in (shape, shape[1:]):
                raise ValueError(f"{self.saved.folder}: the model has no {path} {list(shape)}.")
            if leaf.shape != shape:
                per_worker.add(source)
            leaves[path] = jax.ShapeDtypeStruct(leaf.shape, leaf.dtype, sharding=leaf.sharding)
            if isinstance(leaf, jax.Array):
                leaf.delete()
        trained = TrainedModel(self.about, per_worker)
        if trained.schedule_free or not per_worker.isdisjoint(sources.values()):
            # The copies of all workers may only fit into memory for one parameter at a time.
            for path, source in sources.items():
                wanted = trained.get_inputs(source, leaves[path].sharding)
                arrays = self.saved.restore(wanted, self.step).state
                leaves[path] = jax.jit(functools.partial(trained.compute, path=source))(arrays)
        else:
            wanted = {source: leaves[path] for path, source in sources.items()}
            arrays = self.saved.restore(wanted, self.step).state
            leaves |= {path: arrays[source] for path, source in sources.items()}
        state = jax.tree.unflatten(jax.tree.structure(state), leaves.values())
        with nnx.use_eager_sharding(False):
            return nnx.merge(graphdef, state)

    def __str__(self) -> str:
        planned = f" of {self.config['steps']}" if "steps" in self.config else ""
        best = ", the best" if self.saved.folder.name == "best" else ""
        return f"step {self.step}{planned}{best}"


@dataclasses.dataclass(frozen=True)
class Run:
    """A run with at least one checkpoint; create it with :func:`find_run`.

    Attributes:
      folder: The folder with ``checkpoints/``.
      results: The folder with ``model/``: ``--out`` for its first method, else ``folder``.
      options: The top-level options in its ``config.yaml``; empty if the file is missing.
      newest: The newest checkpoint.
      others: The folders of the other methods in the same ``--out``.
    """

    folder: Path
    results: Path
    options: dict[str, Any]
    newest: Checkpoint
    others: tuple[Path, ...] = ()

    @property
    def is_finished(self) -> bool:
        """Whether the newest checkpoint is that of the last step."""
        return self.newest.step == self.newest.config.get("steps")

    def checkpoint(self, step: int | None = None, best: bool = False) -> Checkpoint:
        """The checkpoint of a step or the best one; by default what the run would save now.

        Raises:
          ValueError: the run has no such checkpoint; names those that it has.
        """
        bests = Checkpointer(self.folder / "best", read_only=True)
        if step is not None:
            for saved in (self.newest.saved, bests):
                if step in saved.steps():
                    return _checkpoint(saved, step)
            kept = ", ".join(map(str, sorted({*self.newest.saved.steps(), *bests.steps()})))
            raise ValueError(f"--step {step}: {self.folder} has kept only these steps: {kept}.")
        if (best or self.options.get("best")) and bests.steps():
            return _checkpoint(bests, bests.steps()[-1])
        if best:
            raise ValueError(
                f"--best: {self.folder} has no best parameters, which a run with --best keeps from "
                "its first evaluation on; leave it out."
            )
        return self.newest

    def tokenizer_files(self, model: Transformer) -> Files:
        """The tokenizer's files with which the run saves its model."""
        if (kept := kept_tokenizer(self.folder)) is not None:
            return kept
        saved = read_companions(as_epath(self.results / "model"))
        if model.origin is None:
            kind, name = exports.find_pretraining_tokenizer(self.options, holds_tokens)
        else:
            kind, name = exports.find_fine_tuning_tokenizer(self.options, bool(saved))
        if kind == "folder":
            load_tokenizer(name)  # Raises an error that names what is missing.
            return read_companions(as_epath(local_path(name)))
        if kind == "saved":
            return {file: saved[file] for file in (TEMPLATE, GENERATION) if file in saved}
        if kind == "template" and model.origin:
            return load_tokenizer(model.origin.path, template=name).files()
        return ByteTokenizer.files() if kind == "bytes" else {}


def find_run(path: Path) -> Run | None:
    """The run in ``--out`` or in a method's subfolder; None if there is no checkpoint.

    Raises:
      ValueError: there are several methods, and ``config.yaml`` does not say which came first.
    """
    if (path / "checkpoints").is_dir():
        folder, out, others = path, _parent_of(path), []
    else:
        others = [x for x in list_folder(path) if x.is_dir() and (x / "checkpoints").is_dir()]
        if not others:
            return None
        first = others[0].name if len(others) == 1 else first_method_in(path, PretrainOptions)
        folder, out = path / (first or "."), path
        if folder not in others:
            raise ValueError(f"{path} holds several runs: {', '.join(map(str, others))}; give one.")
        others.remove(folder)
    saved = Checkpointer(folder / "checkpoints", read_only=True)
    if not saved.steps():
        return None
    newest = _checkpoint(saved, saved.steps()[-1])
    if "weights" in newest.config:  # only a fine-tuning has a base model
        return Run(folder, folder, saved_options(folder, FinetuneOptions), newest, tuple(others))
    options = exports.read_method_options(folder, out, lambda x: saved_options(x, PretrainOptions))
    is_first = first_method_in(out, PretrainOptions) == folder.name
    is_owner = is_first and not (folder / "model").exists()
    return Run(folder, out if is_owner else folder, options, newest, tuple(others))


def run_around(folder: Path) -> Run | None:
    """The run that has this folder as its ``model/`` or ``adapters/``."""
    if folder.name not in ("model", "adapters") or not folder.is_dir():
        return None
    try:
        run = find_run(_parent_of(folder))
    except OSError, ValueError:  # the folder can be used without its run
        return None
    return run if run and run.options and run.results == _parent_of(folder) else None


def _parent_of(path: Path) -> Path:
    """The folder above, also for ``.``."""
    return path.parent if scheme_of(path) or path.name else path.absolute().parent


def _checkpoint(saved: Checkpointer, step: int) -> Checkpoint:
    try:
        return Checkpoint(saved, step, saved.metadata(step))
    except ValueError as error:
        raise ValueError(
            f"{saved.folder / str(step)}: {error}; restore it from a copy, or remove it."
        ) from None
