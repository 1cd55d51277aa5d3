"""Keeps an experiment that calls ``Trainer.fit`` from showing the results of other options.

``fit(config=)`` stores the options in every checkpoint. This module compares them before any run
starts, and names the changed option as the command line does::

    keywords = check_same_options(config, {config.out / "exact": config.steps}, console)
    trainer.fit(batches, config.out / "exact", config.steps, **keywords)
"""

from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any, NoReturn

from rich.console import Console

from experiments.refusal import RefusalError
from jdml.runtime.messages import run_on_rank0
from jdml.train.saving.reading import newest_record
from jdml.train.saving.record import config_to_json


def check_same_options(
    config: Any,
    runs: Mapping[Path, int],
    console: Console,
    *,
    length: str = "steps",
    may_grow: Collection[str] = (),
) -> dict[str, Any]:
    """Returns the keywords with which ``fit`` stores the options. All processes must call it.

    ``--simulate`` stands for the machine, so it may change while there is something left to train.

    Args:
      config: The experiment's options.
      runs: For the folder of each run, the steps that the options ask for.
      console: For a note on a folder whose options are unknown.
      length: The option that sets these steps; a larger value continues the runs.
      may_grow: Other options whose larger values continue the runs.

    Raises:
      RefusalError: the runs have other options, or more steps.
    """
    options = config_to_json(config) or {}  # tuples and paths, as a checkpoint stores them
    del options["out"], options[length]
    records = run_on_rank0(lambda: [_read_step_and_options(folder) for folder in runs])
    is_finished = True
    for (step, _), num_steps in zip(records, runs.values(), strict=True):
        if step > num_steps:
            raise RefusalError(
                f"Got {_format_option(length, getattr(config, length))}, but {config.out} has "
                f"already trained for {step} steps; pass a larger value, or a new --out."
            )
        is_finished &= step == num_steps
    stored = [stored_options for step, stored_options in records if step]
    if None in stored:  # `fit` would refuse to resume such a run with `config=`
        console.print(
            f"{config.out} has no stored options. Its results are those of the options that it was "
            "trained with; for others, pass a new --out.",
            soft_wrap=True,
        )
        return {}
    # The last run that has begun has the newest values of the options that may change.
    for name, value in stored[-1].items() if stored else ():
        given = options.get(name, value)
        has_grown = name in may_grow and given > value
        is_other_machine = name == "simulate" and not is_finished
        if given != value and not has_grown and not is_other_machine:
            _refuse(config.out, name, given, value)
    return {"config": options, "defaults_of": config, "may_change": ("simulate", *may_grow)}


def _read_step_and_options(run: Path) -> tuple[int, dict[str, Any] | None]:
    record = newest_record(run / "checkpoints")
    return record.get("step", 0), record.get("config")


def _refuse(out: Path, name: str, given: Any, stored: Any) -> NoReturn:
    raise RefusalError(
        f"Got {_format_option(name, given)}, but {out} was trained with "
        f"{_format_option(name, stored)}; pass that to resume, or a new --out."
    )


def _format_option(name: str, value: Any) -> str:
    flag = name.replace("_", "-")
    if isinstance(value, bool):
        return f"--{flag}" if value else f"--no-{flag}"
    if isinstance(value, list):
        value = " ".join(map(str, value))
    return f"--{flag} {value}"
