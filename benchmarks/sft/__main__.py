"""One epoch of LoRA on conversations: ``jdml finetune`` beside TRL, each as a whole command.

    make bench-peers BENCHMARKS=sft ARGS="--data code_alpaca_2k.json"

The data is one of the files of ``best_model.py``. jdml runs with its defaults and ``--epochs 1``,
so it also evaluates on the way, saves checkpoints, generates samples and merges the model. TRL gets
the batch and the row length that jdml has chosen, and the same settings of the allocator; it
evaluates once and saves the adapters. ``transformers`` judges both adapters on further rows.

The commands take turns. jdml's whole run starts with an empty compilation cache; the later starts
have a warm one, and end after their first step.
"""

import dataclasses
import json
import os
import re
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

from benchmarks.harness.machine import machine
from benchmarks.recipes.best_model import held_out_loss, read_answers
from jdml.cli.environment import tuned
from jdml.recipes.finetune import FinetuneOptions
from jdml.recipes.options import Count, NameOrPath, Options, run
from jdml.recipes.resolve.run_metadata import saved_options
from jdml.weight_files.hub import local_path

_FIRST_STEP = re.compile(r"fine-tuning +1/")


@dataclasses.dataclass(frozen=True)
class Config(Options):
    """Times both commands, and compares their memory and their adapters."""

    data: Path
    model: NameOrPath = "HuggingFaceTB/SmolLM2-135M-Instruct"
    rows: Count = 120
    """Conversations that a command gets; a twentieth of them is for validation."""
    test_rows: Count = 20
    """Conversations on which its adapters are judged."""
    max_tokens: Count = 224
    """Longer conversations are left out."""
    starts: Count = 3
    """Warm starts of each command."""


class Usage(NamedTuple):
    """Seconds from the start of a process, and its peak of resident memory."""

    first_step: float
    whole: float
    processor: float
    gigabytes: float


def measure(command: list[str], folder: Path, *, to_the_end: bool) -> Usage:
    """Runs a Python module, whose output goes to standard error."""
    variables = {"JAX_COMPILATION_CACHE_DIR": str(folder / "cache"), "PYTHONUNBUFFERED": "1"}
    began, first_step = time.perf_counter(), None
    with subprocess.Popen(
        [sys.executable, "-m", *command],
        stdout=subprocess.PIPE,
        text=True,
        env=tuned(os.environ | variables | {"JAX_PLATFORMS": "cpu"}),
    ) as process:
        assert process.stdout is not None
        for line in process.stdout:
            print(f"{time.perf_counter() - began:6.1f} s  {line}", end="", file=sys.stderr)
            if _FIRST_STEP.match(line):
                first_step = time.perf_counter() - began
                if not to_the_end:
                    process.kill()
        _, status, used = os.wait4(process.pid, 0)
    if to_the_end and status:
        sys.exit(f"{command[0]} has failed.")
    if first_step is None:
        sys.exit(f"{command[0]} has not shown its first step; jdml does so in up to 39 steps.")
    whole, processor = time.perf_counter() - began, used.ru_utime + used.ru_stime
    return Usage(first_step, whole, processor, used.ru_maxrss * 1024 / 1e9)


def command_of(name: str, model: str, folder: Path, out: Path) -> list[str]:
    """The module and its arguments; TRL's need the options of jdml's whole run."""
    training, validation = str(folder / "training.jsonl"), str(folder / "validation.jsonl")
    if name == "jdml":
        files = ["--data", training, "--validation", validation, "--out", str(out)]
        return ["jdml", "finetune", "--model", model, *files, "--epochs", "1"]
    chosen = saved_options(folder / "jdml", FinetuneOptions)
    sizes = str(chosen["batch"]), str(chosen["seq_len"])
    return ["benchmarks.sft.with_trl", model, training, validation, str(out), *sizes]


def seconds_in_steps(out: Path) -> float:
    """Of a whole run; the first step, which also allocates, counts as much as the others."""
    first, *_, last = map(json.loads, (out / "metrics.jsonl").read_text().splitlines())
    return (last["seconds"] - first["seconds"]) * last["step"] / (last["step"] - 1)


def main(config: Config) -> None:
    """Prints a line for each measurement."""
    import transformers

    model = str(local_path(config.model, weights=True))  # no command waits for the network
    tokenizer = transformers.AutoTokenizer.from_pretrained(model)
    chats, pairs = [], []
    for question, answer in read_answers(config.data):
        asked = [{"role": "user", "content": question}]
        prompt = tokenizer.apply_chat_template(asked, tokenize=False, add_generation_prompt=True)
        if len(tokenizer.encode(prompt + answer)) + 2 <= config.max_tokens:  # with the turn's end
            chats.append({"messages": [*asked, {"role": "assistant", "content": answer}]})
            pairs.append({"prompt": prompt, "completion": answer})
    test, num_trained = pairs[config.rows :][: config.test_rows], config.rows * 19 // 20
    if len(test) < config.test_rows:
        raise ValueError(f"{config.data} has only {len(pairs)} short conversations; lower --rows.")
    tokens = sum(len(tokenizer.encode(x["completion"])) + 1 for x in pairs[:num_trained])

    with tempfile.TemporaryDirectory() as place:
        folder, names = Path(place), ("jdml", "TRL")
        parts = {"training": chats[:num_trained], "validation": chats[num_trained : config.rows]}
        for name, part in parts.items():
            (folder / f"{name}.jsonl").write_text("\n".join(map(json.dumps, part)))

        def start(name: str, out: str) -> Usage:
            command = command_of(name, model, folder, folder / out)
            return measure(command, folder, to_the_end=out == name)

        whole = [start(name, name) for name in names]
        warm = [[start(x, f"{x}-{n}").first_step for x in names] for n in range(config.starts)]
        results = {
            "trained tokens a second": [tokens / seconds_in_steps(folder / x) for x in names],
            "whole command, s": [x.whole for x in whole],
            "whole command, processor s": [x.processor for x in whole],
            "first step, cold, s": [x.first_step for x in whole],
            "first step, warm, median s": map(statistics.median, zip(*warm, strict=True)),
            "peak memory, GB": [x.gigabytes for x in whole],
            "held-out loss": [
                held_out_loss(folder / x / "adapters", tokenizer, test) for x in names
            ],
        }
    print(f"{'':28}{'jdml':>9}{'TRL':>9}  jdml / TRL")
    for name, (ours, theirs) in results.items():
        print(f"{name:28}{ours:9.4g}{theirs:9.4g}{ours / theirs:12.2f}")
    print(machine("jax", "torch", "transformers", "peft", "trl"))


if __name__ == "__main__":
    run(main, Config)
