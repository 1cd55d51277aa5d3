"""The held-out loss after the defaults of ``jdml finetune``, fixed epochs, and TRL's defaults.

All get the same short pairs of a public dataset. ``transformers`` judges every saved model on other
pairs, which no run has seen. Needs PyTorch and TRL, and one of these files:

- ``data/bash/all.nl``, beside ``all.cm``, of NL2Bash (Lin et al. 2018; TellinaTool/nl2bash);
- ``data/code_alpaca_2k.json`` of Code Alpaca (Chaudhary 2023; sahil280114/codealpaca);
- ``nq_open/NQ-open.dev.jsonl`` (Lee et al. 2019; google-research-datasets/natural-questions).
"""

import contextlib
import dataclasses
import json
import random
import sys
import tempfile
from pathlib import Path
from typing import Any

from jdml.recipes.export.save import read_record
from jdml.recipes.finetune import FinetuneOptions, finetune
from jdml.recipes.options import Count, NameOrPath, Options, run

Pairs = list[dict[str, str]]


@dataclasses.dataclass(frozen=True)
class Config(Options):
    """Compares the model that a fine-tuning saves by default with others."""

    data: Path
    model: NameOrPath = "distilbert/distilgpt2"
    rows: Count = 120
    """Pairs that a run gets."""
    test_rows: Count = 100
    """Pairs on which its model is judged."""
    max_tokens: Count = 32
    """Longer pairs are left out."""
    variants: tuple[str, ...] = ("default", "1", "2", "3", "trl")
    """default, trl, or a number of epochs, of which the last model counts."""


def read_answers(file: Path) -> list[tuple[str, str]]:
    """The distinct questions with their answers, in a fixed random order."""
    text = file.read_text("utf-8")
    if file.suffix == ".nl":
        commands = file.with_suffix(".cm").read_text("utf-8").splitlines()
        answers = dict(zip(text.splitlines(), commands, strict=True))
    elif file.suffix == ".json":
        answers = {x["instruction"]: x["output"] for x in json.loads(text) if not x["input"]}
    else:
        answers = {x["question"]: x["answer"][0] for x in map(json.loads, text.splitlines())}
    pairs = [(question, answer.strip()) for question, answer in answers.items() if answer]
    return random.Random(0).sample(pairs, len(pairs))


def train_jdml(model: str, pairs: Pairs, folder: Path, variant: str) -> int:
    """Writes ``folder/model``, and returns its step."""
    (data := folder / "pairs.jsonl").write_text("\n".join(map(json.dumps, pairs)))
    length = {} if variant == "default" else {"epochs": float(variant), "eval_every": 0}
    quick = {"simulate": 1, "codec": "none", "save_every": 0, "samples": 0}
    finetune(
        FinetuneOptions(folder, model=model, data=(data,), template=Path("none"), **length, **quick)
    )
    return read_record(folder / "model").step


def train_trl(model: str, pairs: Pairs, folder: Path) -> int:
    """The same with ``SFTTrainer``; only settings of speed and output differ from its defaults."""
    import datasets
    import trl

    speed = {"use_cpu": True, "bf16": False, "gradient_checkpointing": False}
    output = {"save_strategy": "no", "report_to": "none", "disable_tqdm": True}
    config = trl.SFTConfig(str(folder), **speed, **output)
    trainer = trl.SFTTrainer(model, config, train_dataset=datasets.Dataset.from_list(pairs))
    steps = trainer.train().global_step
    trainer.save_model(str(folder / "model"))
    return steps


def held_out_loss(model: Path, tokenizer: Any, pairs: Pairs) -> float:
    """Nats for each token of the completions, with their end token."""
    import torch
    import transformers

    network, losses = transformers.AutoModelForCausalLM.from_pretrained(model), []
    for pair in pairs:
        prompt, answer = map(tokenizer.encode, pair.values())
        targets = torch.tensor([*answer, tokenizer.eos_token_id])
        with torch.no_grad():
            logits = network(torch.tensor([prompt + answer]), logits_to_keep=len(targets)).logits
        losses.append(torch.nn.functional.cross_entropy(logits[0], targets, reduction="none"))
    return torch.cat(losses).mean().item()


def main(config: Config) -> None:
    """Prints a row for each run; their own output goes to standard error."""
    import transformers

    tokenizer = transformers.AutoTokenizer.from_pretrained(config.model)
    pairs = [{"prompt": f"{q}:", "completion": f" {a}"} for q, a in read_answers(config.data)]
    pairs = [x for x in pairs if len(tokenizer.encode("".join(x.values()))) <= config.max_tokens]
    test, trained = pairs[: config.test_rows], pairs[config.test_rows :][: config.rows]
    if len(trained) < config.rows:
        raise ValueError(f"{config.data} has only {len(pairs)} short pairs; lower --rows.")
    for variant in config.variants:
        with tempfile.TemporaryDirectory() as place, contextlib.redirect_stdout(sys.stderr):
            given = config.model, trained, Path(place)
            step = train_trl(*given) if variant == "trl" else train_jdml(*given, variant)
            loss = held_out_loss(Path(place, "model"), tokenizer, test)
        print(f"{config.data.name}  {variant:8} {loss:.4f} at step {step}", flush=True)


if __name__ == "__main__":
    run(main, Config)
