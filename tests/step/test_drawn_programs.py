"""The Trainer and ``jdml.jit`` give one device's result, send equal bytes, and refuse alike.

``SEEDS=100:140`` draws other programs.
"""

import os
from collections.abc import Callable
from typing import NamedTuple

import numpy as np
import pytest

from tests.step.drawn_programs import (
    FLOAT32_TOLERANCE,
    NUM_LAYERS,
    WIDTH,
    InJit,
    InTrainer,
    Program,
    Training,
    draw_program,
    flatten,
    make_weights,
    train,
    train_on_one_device,
)

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore::jdml.PerformanceWarning", "ignore::jdml.NoEffectWarning"),
]

# These programs have shown a difference.
CHOSEN = [
    Program(("stage",)),
    Program(("model", "stage"), last_batch_size=5),
    Program(("accumulate",), "shard_map", mixes_examples=True),
    Program(("stage",), "shard_map", mixes_examples=True),
    Program(("workers",), "custom_partitioning", mixes_examples=True),
    Program(("workers",), "pure_callback"),
    Program(("workers",), loss="contrastive"),
    Program(("workers",), last_batch_size=5),
    Program(("workers", "stage"), "shard_map"),
    Program(("local_sgd", "fsdp"), "pure_callback"),
    Program(("codec", "zero2")),
    Program(("workers", "zero1")),
    Program(("loss_per_part", "stage")),
]
SEEDS = range(*map(int, os.environ.get("SEEDS", "6:11").split(":")))
PROGRAMS = {f"{seed}-{draw_program(seed)}": draw_program(seed) for seed in SEEDS}
if "SEEDS" not in os.environ:
    PROGRAMS |= {str(program): program for program in CHOSEN}


class KnownDifference(NamedTuple):
    """An expected failure, whose ``kinds`` are keys of the result of ``find_differences``."""

    kinds: list[str]
    applies: Callable[[Program], bool]


KNOWN_DIFFERENCES = {
    "workers gather the inputs of an opaque operation in different ways": KnownDifference(
        ["bytes"],
        lambda program: program.has_workers and program.operation in ("shard_map", "pure_callback"),
    ),
    "jit's workers need equal parts of the last batch": KnownDifference(
        ["jit refuses the last batch"],
        lambda program: program.has_workers and program.last_batch_size % 2 == 1,
    ),
    "jit's workers have micro-batches that a shard_map cannot split": KnownDifference(
        ["jit refuses the program"],
        lambda program: (
            program.has_workers and program.has_stages and program.operation == "shard_map"
        ),
    ),
    "a codec makes the Trainer's replicas workers, which ZeRO leaves whole": KnownDifference(
        ["bytes"],
        lambda program: "codec" in program.options and "zero" in program.keywords,
    ),
    "only the Trainer chooses the micro-batches of separate losses": KnownDifference(
        ["jit refuses the program"],
        lambda program: (
            program.has_stages
            and "loss_per_part" in program.options
            and "micro_batches" not in program.keywords
        ),
    ),
}


def may_be_refused(program: Program) -> bool:
    """Whether the manual gives both entry points a reason to refuse the program."""
    if program.has_stages and {"float16", "fsdp_codec"} & set(program.options):
        return True
    is_opaque = program.operation in ("shard_map", "pure_callback")
    return program.has_micro_batches and (program.mixes_examples or is_opaque)


def compare_results(
    program: Program, actual: Training, expected: Training, tolerance: float
) -> str | None:
    """Describes the first step that both have run with different results, or returns None."""
    start = flatten(make_weights(program))
    for index, (step, reference) in enumerate(zip(actual.steps, expected.steps, strict=False)):
        change = np.linalg.norm(reference.weights - start)
        error = np.linalg.norm(step.weights - reference.weights) / change
        if not (error < tolerance and np.isclose(step.loss, reference.loss, rtol=tolerance)):
            return f"step {index}: loss {step.loss} for {reference.loss}, weights {error:.1%} off"
    return None


def compare_bytes(program: Program, trainer: Training, jit: Training) -> str | None:
    # The entry points exchange different scalars, such as the loss of each worker.
    if not np.isclose(jit.sent_bytes, trainer.sent_bytes, rtol=0.01, atol=256):
        return f"{trainer.sent_bytes} in the Trainer, {jit.sent_bytes} in jdml.jit"
    # The Trainer can keep its layers stacked on the stages, but a custom loop has an array for each
    # layer, which both stages share. A device sends half of its shards in, and as many bytes back.
    stored_bytes = NUM_LAYERS * WIDTH**2 * 4 // (program.mesh.size // program.mesh.shape["data"])
    allowed = max(trainer.restacked_bytes, 0 if program.scans else stored_bytes)
    if not trainer.restacked_bytes <= jit.restacked_bytes <= allowed:
        return f"the layers take {trainer.restacked_bytes} and {jit.restacked_bytes} of {allowed}"
    return None


def find_differences(program: Program, trainer: Training, jit: Training) -> dict[str, str]:
    """Returns a description for each kind of difference that the two trainings have."""
    found = {}
    tolerance = max(program.collect("tolerance"), default=FLOAT32_TOLERANCE)
    if len(program.collect("tolerance")) == len(program.options):
        expected = train_on_one_device(program)
        found["the Trainer's result"] = compare_results(program, trainer, expected, tolerance)
        found["jit's result"] = compare_results(program, jit, expected, tolerance)
    else:
        found["results"] = compare_results(program, jit, trainer, tolerance)

    for name, own, other in ("the Trainer", trainer, jit), ("jit", jit, trainer):
        if len(own.steps) < len(other.steps):
            refused = "the last batch" if own.steps else "the program"
            found[f"{name} refuses {refused}"] = own.refusal
    if not (trainer.steps or jit.steps or may_be_refused(program)):
        found["both refuse the program"] = f"{trainer.refusal}\n{jit.refusal}"

    if trainer.steps and jit.steps:
        found["bytes"] = compare_bytes(program, trainer, jit)
    return {kind: description for kind, description in found.items() if description}


@pytest.mark.core
@pytest.mark.parametrize("program", PROGRAMS.values(), ids=PROGRAMS)
def test_both_entry_points_treat_a_program_alike(program):
    differences = find_differences(program, train(InTrainer, program), train(InJit, program))
    reasons = []
    for reason, known in KNOWN_DIFFERENCES.items():
        for kind in known.kinds:
            if known.applies(program) and differences.pop(kind, None):
                reasons.append(f"{kind}: {reason}")
    assert not differences
    if reasons:
        pytest.xfail("; ".join(reasons))
