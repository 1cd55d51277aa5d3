"""The task of ``step`` and ``losses``: SmolLM2's weights, adapters, and docstrings to learn."""

import sys
from collections.abc import Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from pathlib import Path

import numpy as np

from benchmarks.fine_tune.task import TIMEOUT_S
from benchmarks.harness.crew import Crew
from benchmarks.harness.driver import contender, environment, stored_task
from benchmarks.harness.namespaces import LinkedWorker
from benchmarks.harness.task import fingerprint
from benchmarks.harness.worker import Job


@dataclass(frozen=True)
class Trained:
    """The weights to train: all weights, or adapters."""

    rank: int = 0
    """Rank of LoRA; 0 trains all weights."""


@dataclass(frozen=True)
class Task:
    """Everything that determines the losses of a training run, except its method."""

    shape: Trained = field(default_factory=Trained)
    model: str = "HuggingFaceTB/SmolLM2-135M-Instruct"
    """Name on Hugging Face's hub, folder in its format, or .gguf file."""
    num_workers: int = 2
    batch: int = 1
    """Documents per worker and step, with one document per row."""
    seq_len: int = 128
    steps: int = 60
    peak: float | None = None
    """Peak learning rate, after five steps of warm-up and before a cosine decay to zero; by default
    1e-3 for adapters and 5e-5 for all weights."""
    eval_batches: int = 8
    """Batches in one validation, each with batch documents per worker."""
    seed: int = 0

    fingerprint = fingerprint


def folders(problem: Path) -> tuple[Path, Path]:
    """Folders of the weights and the adapters that belong to a file of text."""
    beside = problem.with_suffix("")
    return beside / "model", beside / "adapters"


def processes(
    program: str, workers: Sequence[LinkedWorker], task: Task, folder: Path
) -> AbstractContextManager[Crew]:
    """Runs ``worker_PROGRAM`` on the task's file in ``folder``, which is written if necessary."""
    path = folder / f"problem-{task.fingerprint()}.npz"
    if not path.exists():
        print("creating the first weights and the batches ...", file=sys.stderr)
        write_problem(task, path)
    module, env = f"fine_tune.worker_{program}", environment()
    return contender(module, workers, stored_task(task, path), env=env, timeout_s=TIMEOUT_S)


def write_problem(task: Task, path: Path) -> None:
    """Writes the folders, and ``path`` (.npz).

    The arrays are ``train``, int32 [steps, workers · batch, seq_len + 1, 2], with the ids and
    whether they contribute to the loss; ``valid`` in the same form, [eval_batches, …]; and
    ``rates``, f32 [steps].
    """
    import jax

    from jdml.models import (
        add_lora,
        load_pretrained,
        load_tokenizer,
        save_adapters,
        save_pretrained,
    )
    from jdml.recipes.data.docstrings import docstring_conversations
    from jdml.recipes.methods import ScheduleConfig, learning_rate
    from jdml.sharding import make_mesh, presets
    from jdml.text import EncodedDocuments, encode_documents, read_documents

    mesh = make_mesh({"data": 1}, devices=jax.devices()[:1])
    model = load_pretrained(task.model, mesh, presets.data_parallel())
    weights, adapters = folders(path)
    save_pretrained(model, weights)
    if task.shape.rank:
        save_adapters(add_lora(model, task.shape.rank, key=task.seed), adapters)

    tokenizer = load_tokenizer(task.model)
    documents = read_documents(docstring_conversations())
    encoded = encode_documents(documents, tokenizer, task.seq_len, long="drop")
    order = np.random.default_rng(task.seed)

    def batches(part: EncodedDocuments, number: int) -> np.ndarray:
        rows = task.num_workers * task.batch
        found = np.zeros((number * rows, task.seq_len + 1, 2), np.int32)
        chosen = np.resize(order.permutation(len(part)), len(found))
        for row, n in zip(found, chosen, strict=True):
            ids, counts = part[int(n)]
            row[: len(ids)] = np.stack([ids, counts], axis=1)
        return found.reshape(number, rows, *found.shape[1:])

    trained, held_out = encoded.split(0.1)
    peak = task.peak or (1e-3 if task.shape.rank else 5e-5)
    schedule = learning_rate(ScheduleConfig(peak=peak, warmup_steps=5), task.steps)
    np.savez(
        path,
        train=batches(trained, task.steps),
        valid=batches(held_out, task.eval_batches),
        rates=np.asarray(jax.vmap(schedule)(np.arange(task.steps)), np.float32),
    )


class Problem:
    """One worker's part of the files of :func:`write_problem`."""

    def __init__(self, job: Job) -> None:
        path, self.rank = Path(job.task["problem"]), job.task["shape"]["rank"]
        self.model, self.adapters = folders(path)
        with np.load(path) as arrays:
            self.rates = arrays["rates"]
            rows = arrays["train"].shape[1] // job.num_workers
            mine = slice(job.worker * rows, (job.worker + 1) * rows)
            self.train, self.valid = arrays["train"][:, mine], arrays["valid"][:, mine]
