"""DP-SGD beside Opacus, and beside jdml's step without privacy.

    make bench-peers BENCHMARKS=privacy

The tasks are a classifier of scikit-learn's digits, and adapters of SmolLM2 on Python's manual. All
programs start from the same weights and get the same Poisson samples, and Opacus gets the very
numbers that jdml draws as noise. Each has a process on one core, and they take turns step by step.

Opacus computes just the rows of a sample, at once or in micro-batches as large as jdml's. jdml also
computes the padding of its last micro-batch. The plain step always has the expected number of rows.
Times are processor seconds, scaled to that number of rows.
"""

import contextlib
import dataclasses
import importlib.util
import itertools
import os
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import numpy as np
from safetensors.numpy import load_file, save_file

from benchmarks.harness.crew import crew_of, serve

MODEL, SEQ_LEN, RANK = "HuggingFaceTB/SmolLM2-135M-Instruct", 128, 8
WIDTHS = (64, 256, 256, 10)
CLIP_NORM = 1.0
PRIVATE, PLAIN = "jdml", "jdml, plain"
PROGRAMS = (PRIVATE, PLAIN, "Opacus, hooks", "Opacus, micro-batches", "Opacus, ghost")


@dataclasses.dataclass(frozen=True)
class Task:
    """The settings of a comparison; ``micro_batch`` rows are computed at once by jdml."""

    batch: int
    micro_batch: int
    noise: float
    rate: float
    steps: int


TASKS = {
    "classifier": Task(128, 240, 2.0, 3e-3, 200),
    "adapters": Task(3, 1, 0.2, 2e-3, 3),
    "adapters-16": Task(16, 4, 0.2, 2e-3, 3),  # the micro-batch that the command chooses
}


@dataclasses.dataclass(frozen=True)
class Options:
    """Options of the benchmark."""

    tasks: tuple[str, ...] = tuple(TASKS)
    """What to train."""
    programs: tuple[str, ...] = PROGRAMS
    """Programs to compare."""
    steps: int | None = None
    """Number of steps; by default 200 for the classifier and 3 for adapters."""


def main(options: Options) -> None:
    """Trains with each program, and prints times and losses."""
    from rich.table import Table

    from benchmarks.harness.machine import console_of_tables, machine

    if set(options.programs) - {PRIVATE, PLAIN} and importlib.util.find_spec("opacus") is None:
        sys.exit("Opacus is not installed: make bench-peers BENCHMARKS=privacy")
    table = Table("task", "program", "ms a step", "jdml's time / its", "first loss", "last loss")
    for name in options.tasks:
        found = compare(name, options.programs, options.steps or TASKS[name].steps)
        ours = found.get(PRIVATE, [np.nan])[0]
        for program, (seconds, first, last) in found.items():
            times = f"{1e3 * seconds:.2f}", f"{ours / seconds:.2f}"
            table.add_row(name, program, *times, f"{first:.4f}", f"{last:.4f}")
    console_of_tables().print(table, machine("jax", "torch", "opacus"))


def compare(name: str, programs: tuple[str, ...], steps: int) -> dict[str, tuple[float, ...]]:
    """For each program the seconds of a step, and the validation loss before and after."""
    from jdml.cli.environment import KEEP_MEMORY

    env = os.environ | {"GLIBC_TUNABLES": KEEP_MEMORY}
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
        write_problem(name, Path(folder), steps)
        crews = {}
        for program in programs:
            command = [
                sys.executable,
                "-m",
                "benchmarks.privacy",
                "serve",
                program,
                name,
                folder,
            ]
            crews[program] = stack.enter_context(crew_of([command], env, timeout_s=1800))
        first = {program: crew.ask("validate")[0] for program, crew in crews.items()}
        print(f"{name}: training …", file=sys.stderr)
        taken = [[crew.ask("step", number=i)[0] for crew in crews.values()] for i in range(steps)]
        seconds, rows = np.sum(taken[1:], axis=0).T  # the first step compiles and allocates
        return {
            program: (x, first[program], crews[program].ask("validate")[0])
            for program, x in zip(programs, seconds / rows * TASKS[name].batch, strict=True)
        }


def write_problem(name: str, folder: Path, steps: int) -> None:
    """Writes data, samples, the first weights and each step's noise, under PyTorch's names."""
    import jax
    import optax
    from flax import nnx

    from jdml.aggregate import mean_gradients
    from jdml.models import load_tokenizer, save_adapters
    from jdml.train import PoissonSample, PoissonSampler

    if name == "classifier":
        from sklearn.datasets import load_digits

        x, y = load_digits(return_X_y=True)
        x, num_valid = (x / 8 - 1).astype(np.float32), 297
    else:
        from pydoc_data.topics import topics

        ids = np.array(load_tokenizer(MODEL).encode("\n".join(topics.values())), np.int64)
        rows = ids[: len(ids) // (SEQ_LEN + 1) * (SEQ_LEN + 1)].reshape(-1, SEQ_LEN + 1)
        x, y, num_valid = rows[:, :-1], rows[:, 1:], 2
    order = np.random.default_rng(0).permutation(len(x))
    task = TASKS[name]
    sampler = PoissonSampler(
        order[num_valid:], task.batch, multiple_of=task.micro_batch, insecure_seed=0
    )
    samples = (x for x in sampler if x.present.any())  # PyTorch's model takes no empty batch
    indices, present = map(np.stack, zip(*itertools.islice(samples, steps), strict=True))
    np.savez(folder / "data.npz", x=x, y=y, valid=order[:num_valid], rows=indices, present=present)

    def save(model: Any, place: Path) -> None:
        if name != "classifier":
            return save_adapters(model, place)
        place.mkdir()
        arrays = {
            f"{i}.{kind}": np.asarray(array[...]).T.copy()
            for i, layer in enumerate(model.layers)
            if isinstance(layer, nnx.Linear)
            for kind, array in (("weight", layer.kernel), ("bias", layer.bias))
        }
        return save_file(arrays, place / "model.safetensors")

    # Without a loss, a step that replaces the weights by their gradient gives its noise.
    ours = Jdml(name, folder)
    save(nnx.merge(ours.graphdef, ours.params), folder / "first")
    replace = optax.stateless(lambda g, w: jax.tree.map(lambda g, w: task.batch * g - w, g, w))
    tx = optax.chain(mean_gradients("data"), replace)
    init, step = ours.make_step(lambda *_: (np.float32(0), {}), tx, private=True)
    state = init(ours.params)
    for number in range(steps):
        state, _ = step(state, PoissonSample(np.zeros(1), np.zeros(1, bool)))
        save(nnx.merge(ours.graphdef, step.with_frozen(state.params)), folder / f"noise-{number}")


class Jdml:
    """The task with ``make_step``."""

    def __init__(self, name: str, folder: Path) -> None:
        import jax
        from flax import nnx

        from jdml.models import add_lora, load_pretrained
        from jdml.sharding import make_mesh, presets

        self.name, self.task, self.data = name, TASKS[name], dict(np.load(folder / "data.npz"))
        self.mesh = make_mesh({"data": 1}, devices=jax.devices()[:1])
        self.rules = presets.data_parallel()
        if name == "classifier":
            sizes = itertools.pairwise(WIDTHS)
            layers = [nnx.Linear(*size, rngs=nnx.Rngs(i)) for i, size in enumerate(sizes)]
            model = nnx.Sequential(layers[0], nnx.relu, layers[1], nnx.relu, layers[2])
        else:
            model = add_lora(load_pretrained(MODEL, self.mesh, self.rules), RANK)
        self.graphdef, self.params = nnx.split(model)

    def loss_fn(self, params: Any, batch: Any, key: Any) -> Any:
        import optax
        from flax import nnx

        from jdml.models import next_token_loss

        model, (x, y) = nnx.merge(self.graphdef, params), batch
        if self.name != "classifier":
            return next_token_loss(model, x, y), {}
        return optax.softmax_cross_entropy_with_integer_labels(model(x), y).mean(), {}

    def make_step(self, loss_fn: Any, tx: Any, private: bool, accumulate: int = 1) -> Any:
        from jdml.train import Privacy, all_but, make_step

        privacy = Privacy(self.task.noise, CLIP_NORM, self.task.batch, insecure_seed=0)
        return make_step(
            loss_fn,
            tx,
            self.mesh,
            rules=self.rules,
            frozen=None if self.name == "classifier" else all_but("/lora/"),
            accumulate=accumulate,
            privacy=privacy if private else None,
        )

    def serve(self, private: bool) -> None:
        import jax
        import optax

        from jdml.aggregate import mean_gradients
        from jdml.train import PoissonSample, make_evaluate

        data, task = self.data, self.task
        tx = optax.chain(mean_gradients("data"), optax.adam(task.rate))
        accumulate = data["rows"].shape[1] // task.micro_batch if private else 1
        init, step = self.make_step(self.loss_fn, tx, private, accumulate)
        evaluate, state = make_evaluate(self.loss_fn, self.mesh, self.rules), init(self.params)

        def one_step(number: int) -> tuple[float, int]:
            nonlocal state
            rows, present = data["rows"][number], data["present"][number]
            rows = rows if private else np.resize(rows[present], task.batch)
            batch = data["x"][rows], data["y"][rows]
            started = time.process_time()
            found = step(state, PoissonSample(batch, present) if private else batch)
            state, _ = jax.block_until_ready(found)
            return time.process_time() - started, int(present.sum()) if private else task.batch

        def validate() -> float:
            batch = data["x"][data["valid"]], data["y"][data["valid"]]
            return evaluate(step.with_frozen(state.params), [batch])["val_loss"]

        serve({"step": one_step, "validate": validate})


def serve_opacus(mode: str, name: str, folder: Path) -> None:
    """The task with Opacus's ``grad_sample_mode`` "hooks" or "ghost", or hooks in micro-batches."""
    import torch
    from opacus import PrivacyEngine
    from opacus.optimizers import optimizer as opacus_optimizer
    from torch import nn
    from torch.utils.data import DataLoader

    torch.set_num_threads(1)
    task, data = TASKS[name], dict(np.load(folder / "data.npz"))

    def read(place: str) -> dict[str, Any]:
        (file,) = (folder / place).glob("*.safetensors")
        return {key: torch.from_numpy(x) for key, x in load_file(file).items()}

    if name == "classifier":
        layers = [nn.Linear(*size) for size in itertools.pairwise(WIDTHS)]
        model = nn.Sequential(layers[0], nn.ReLU(), layers[1], nn.ReLU(), layers[2])
        model.load_state_dict(read("first"))
    else:
        from peft import PeftModel
        from transformers import AutoModelForCausalLM

        base = AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32, use_cache=False)
        model = PeftModel.from_pretrained(base, folder / "first", is_trainable=True)
    trained = {k.replace(".default", ""): p for k, p in model.named_parameters() if p.requires_grad}
    criterion = nn.CrossEntropyLoss()
    model, optimizer, *rest = PrivacyEngine().make_private(
        module=model.train(),
        optimizer=torch.optim.Adam(trained.values(), task.rate, fused=True),
        criterion=criterion,
        data_loader=DataLoader([(torch.zeros(1),)] * task.batch, task.batch),  # gives the size
        noise_multiplier=task.noise,
        max_grad_norm=CLIP_NORM,
        grad_sample_mode="ghost" if mode == "ghost" else "hooks",
    )

    def loss_of(rows: np.ndarray, ghost: bool) -> Any:
        found = model(torch.from_numpy(data["x"][rows]))
        logits, y = getattr(found, "logits", found), torch.from_numpy(data["y"][rows]).flatten()
        if ghost:
            return rest[0](
                logits.flatten(0, -2), y, shape=logits.shape if logits.ndim > 2 else None
            )
        return criterion(logits.flatten(0, -2), y)

    # Opacus still draws its own noise, so that its time is counted.
    draw, noises = opacus_optimizer._generate_noise, []
    opacus_optimizer._generate_noise = lambda **options: (draw(**options), noises.pop(0))[1]

    def one_step(number: int) -> tuple[float, int]:
        rows, noise = data["rows"][number][data["present"][number]], read(f"noise-{number}")
        noises.extend(noise[key] for key in trained)
        started = time.process_time()
        size = task.micro_batch if mode == "micro-batches" else len(rows)
        for start in range(0, len(rows), size):
            optimizer.signal_skip_step(start + size < len(rows))  # as BatchMemoryManager does
            optimizer.zero_grad(set_to_none=True)
            loss_of(rows[start : start + size], mode == "ghost").backward()
            optimizer.step()
        return time.process_time() - started, len(rows)

    def validate() -> float:
        with torch.no_grad():
            return float(loss_of(data["valid"], False))

    serve({"step": one_step, "validate": validate})


def serve_program(program: str, name: str, folder: str) -> None:
    """Answers the requests of :func:`compare`, on one core."""
    if hasattr(os, "sched_setaffinity"):
        os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})
    if program in (PRIVATE, PLAIN):
        Jdml(name, Path(folder)).serve(program == PRIVATE)
    else:
        serve_opacus(program.removeprefix("Opacus, "), name, Path(folder))


if __name__ == "__main__":
    if sys.argv[1:2] == ["serve"]:
        serve_program(*sys.argv[2:])
    else:
        import tyro

        main(tyro.cli(Options))
