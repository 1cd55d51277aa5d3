"""Tokens per second that a pretrained model generates on the CPU, compared with ``transformers``.

``python -m benchmarks.fine_tune.writing``. Each program has its own process, and they run
alternately. Both use a key-value cache, float32 and greedy decoding, and must generate equal texts.
The result is the fastest round, because other programs on the machine can only slow a round down.
"""

import sys
import time
from collections.abc import Callable
from dataclasses import dataclass

import numpy as np
import tyro
from rich.table import Table

from benchmarks.harness.crew import crew_of, serve
from benchmarks.harness.machine import console_of_tables, machine

PROMPT = "What does a compiler do, and why does a program need one?"


@dataclass(frozen=True)
class Options:
    """Options of the benchmark."""

    model: str = "HuggingFaceTB/SmolLM2-135M-Instruct"
    """Name on Hugging Face's hub, or folder in its format."""
    batches: tuple[int, ...] = (1, 8)
    """Numbers of texts to generate at once."""
    tokens: int = 64
    """Tokens to generate per text."""
    rounds: int = 5
    contender: str | None = None
    """Internal: the program that this process runs, jdml or transformers."""


Write = Callable[[np.ndarray], np.ndarray]


def jdml_writer(model_path: str, num_tokens: int) -> Write:
    """A function from int32 [batch, seq] to the generated [batch, num_tokens]."""
    import jax

    from jdml.models import generate, load_pretrained
    from jdml.sharding import make_mesh, presets, use_rules

    mesh, rules = make_mesh({"data": 1}), presets.data_parallel()
    model = load_pretrained(model_path, mesh, rules)

    def write(ids: np.ndarray) -> np.ndarray:
        with use_rules(mesh, rules):
            found = generate(model, jax.numpy.asarray(ids), num_tokens, temperature=0)
        return np.asarray(found)

    return write


def transformers_writer(model_path: str, num_tokens: int) -> Write:
    """A function from int32 [batch, seq] to the generated [batch, num_tokens]."""
    import torch
    from transformers import AutoModelForCausalLM

    model = AutoModelForCausalLM.from_pretrained(model_path, dtype=torch.float32).eval()
    length = {"min_new_tokens": num_tokens, "max_new_tokens": num_tokens}

    def write(ids: np.ndarray) -> np.ndarray:
        prompt = torch.from_numpy(ids).long()
        with torch.inference_mode():
            found = model.generate(
                prompt, attention_mask=torch.ones_like(prompt), do_sample=False, **length
            )
        return found[:, prompt.shape[1] :].numpy()

    return write


WRITERS = {"jdml": jdml_writer, "transformers": transformers_writer}


def be(options: Options) -> None:
    """Runs one of the two programs, which generates text on request."""
    write = WRITERS[str(options.contender)](options.model, options.tokens)

    def timed(ids: list[list[int]]) -> dict:
        begin = time.perf_counter()
        found = write(np.array(ids, np.int32))
        return {"seconds": time.perf_counter() - begin, "ids": found.tolist()}

    serve({"write": timed})


def main(options: Options) -> None:
    """Measures and prints a table."""
    from jdml.models import load_tokenizer

    prompt = load_tokenizer(options.model).prompt([{"role": "user", "content": PROMPT}]).tolist()
    program = [sys.executable, "-m", "benchmarks.fine_tune.writing", "--model", options.model]
    program += ["--tokens", str(options.tokens), "--contender"]
    table = Table(title=f"{options.model}, tokens a second", caption=machine("jax", "torch"))
    for heading in ("texts at once", *WRITERS, "jdml / transformers", "equal texts"):
        table.add_column(heading, justify="right")
    with crew_of([[*program, "jdml"]]) as ours, crew_of([[*program, "transformers"]]) as theirs:
        for batch in options.batches:
            seconds, texts = [], []
            for crew in (ours, theirs):
                texts.append(crew.ask("write", ids=[prompt] * batch)[0]["ids"])  # for compilation
            for _ in range(options.rounds):
                both = [crew.ask("write", ids=[prompt] * batch)[0] for crew in (ours, theirs)]
                seconds.append([one["seconds"] for one in both])
            rates = batch * options.tokens / np.min(seconds, axis=0)
            row = (f"{rates[0]:.1f}", f"{rates[1]:.1f}", f"{rates[0] / rates[1]:.2f} ×")
            table.add_row(str(batch), *row, "yes" if texts[0] == texts[1] else "no")
    console_of_tables().print(table)


if __name__ == "__main__":
    given = tyro.cli(Options)
    be(given) if given.contender else main(given)
