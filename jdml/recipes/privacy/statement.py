"""Describes a model's differential privacy guarantee, for reports and for ``PRIVACY.md``.

A guarantee is a dict in one of three forms:

- For a single run, the result of ``PrivacyBudget.guarantee``.

- For independent machines (islands) that train one model, ``{"islands": {name: guarantee},
  "others": [name]}``. ``"others"`` lists the islands without a guarantee, and is absent if they are
  unknown.

- For a run whose guarantee was voided, ``{"jdml.guarantee.1": reason}``.
"""

import textwrap
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from jdml.islands.job import Job
from jdml.migrations.privacy import list_unrecorded_islands
from jdml.train.privacy.guarantee import FORMAT as LOST

CARD, _TITLE = "PRIVACY.md", "# Differential privacy of this model\n"

_TERMS = ("noise_multiplier", "sampling_rate", "steps")  # absent if they have changed in a run

LIMITS = (
    "ε is the whole budget, and so an upper bound also for an intermediate model. It was computed "
    "by dp-accounting, from privacy loss distributions for Poisson samples.",
    "Taken as public: the options and the number of training documents.",
    "Not covered: what the initial weights and the tokenizer already knew; other runs on the same "
    "documents, whose ε and δ add to these; a person or secret in several documents, who is "
    "protected less; the duration of steps.",
    "Not covered, and to be kept as safe as the data: all of the run's folder except model/ and "
    "adapters/, such as losses, the report, checkpoints and tokenized text; and what it prints.",
    "The noise is floating-point, from a generator that is not cryptographic. The code has had no "
    "outside review.",
)


def of_island(name: str | None, guarantee: Mapping[str, Any]) -> Mapping[str, Any]:
    """Restricts a run's guarantee to the island ``name``, if the run is an island.

    An island's model also contains updates from other islands, whose guarantees it does not know.
    """
    if name is None or "islands" in guarantee:
        return guarantee
    return {**guarantee, "islands": {name: guarantee}}


def promise(guarantee: Mapping[str, Any]) -> list[str]:
    """Returns the sentences that state the guarantee."""

    def describe(subject: str, x: Mapping[str, float]) -> str:
        line = (
            f"{subject} differentially private with ε = {x['epsilon']:g} and δ = {x['delta']:g}, "
            "for adding or removing one training document (DP-SGD)."
        )
        terms = " Noise multiplier {noise_multiplier:g}, sampling rate {sampling_rate:g}, "
        return line + (terms + "at most {steps} steps.").format(**x) if "steps" in x else line

    if (islands := guarantee.get("islands")) is None:
        return [describe("The model is", guarantee)]
    others = guarantee.get("others")
    if others == []:  # every island is private; None would mean that this is unknown
        total = {k: sum(x[k] for x in islands.values()) for k in ("epsilon", "delta")}
        overall = (
            describe("The model is", total) + " That holds even if every island has the document."
        )
    else:
        overall = (
            f"No privacy is promised for this model. It includes updates from {', '.join(others)}, "
            "for which the store shows no budget, perhaps on the same documents."
            if others
            else "No privacy is promised for this model, because other islands may have trained on "
            "the same documents without it. An export of the job's store states what holds."
        )
    return [
        overall,
        *(describe(f"The steps of the island {k} alone are", x) for k, x in islands.items()),
    ]


def loss_of(guarantee: Mapping[str, Any] | None) -> tuple[str, ...]:
    """Returns a one-sentence notice if the guarantee was voided, or else an empty tuple."""
    if guarantee is None or LOST not in guarantee:
        return ()
    return (f"No privacy is promised for this model: {guarantee[LOST]}.",)


def card(guarantee: Mapping[str, Any] | None) -> dict[str, str]:
    """Returns ``{"PRIVACY.md": text}`` for a private model, or else an empty dict."""
    if guarantee is None:
        return {}
    paragraphs = (
        textwrap.fill(x, 100) for x in loss_of(guarantee) or (*promise(guarantee), *LIMITS)
    )
    return {CARD: f"{_TITLE}\n" + "\n\n".join(paragraphs) + "\n"}


def remove_card(folder: Path) -> None:
    """Removes the card of a model that is about to be replaced."""
    if (file := folder / CARD).exists() and file.read_bytes().startswith(_TITLE.encode()):
        file.unlink()


def guarantee_of_job(job: Job, round: int) -> dict[str, Any] | None:
    """The guarantee of the model after a round; None if no island is known to be private.

    The round's record names the latest launch (``life``) of every island that has ever sent an
    update. So a lost or damaged object, or a stale listing, can only take a guarantee away.
    """
    islands = {}
    others = list_unrecorded_islands(job.spec)
    for name, last in sorted(job.committed(round).settled.items()):
        declared = [job.life(name, n + 1).get("privacy") or {} for n in range(last.life)]
        # An island is private only if each of its launches has declared a budget.
        if all(declared):
            islands[name] = {k: max(x[k] for x in declared) for k in ("epsilon", "delta")}
            islands[name] |= {k: declared[-1][k] for k in _TERMS if k in declared[-1]}
        else:
            others.append(name)
    return {"islands": islands, "others": others} if islands else None
