"""The privacy budget of ``Trainer.fit``."""

import dataclasses
import math
from pathlib import Path
from typing import Any

from jdml.runtime.warn import warn_once_per_job
from jdml.train import PoissonSampler, Privacy
from jdml.train.privacy.budget import PrivacyBudget, read_ledger
from jdml.train.privacy.guarantee import VOID_MESSAGE, PrivacyGuarantee
from jdml.train.privacy.terms import DPConfig
from jdml.train.saving.reading import newest_record
from jdml.trainer.state.lineage import checkpoint_folder


def make_run_budget(
    privacy: Privacy | None, folder: Path, num_steps: int, is_enforced: bool
) -> PrivacyBudget | None:
    """What the run in the folder may still spend; without enforcement, warns of a run too long.

    Raises:
      ValueError: there is no budget to enforce, or the run has begun with another one.
    """
    terms = privacy.budget if privacy else None
    if privacy is None or terms is None or terms.noise_multiplier != privacy.noise_multiplier:
        check_not_private("fit", folder)
        if is_enforced:
            raise ValueError(
                "fit: enforce_budget=True needs Trainer(..., privacy=sampler.privacy(epsilon=...)) "
                "with the noise that this has chosen."
            )
        return None
    ledger = read_ledger(folder)
    if not is_enforced and ledger.config is None:  # a run that has a ledger keeps it
        if (spent := terms.epsilon_after(num_steps)) > terms.epsilon:
            warn_once_per_job(
                f"fit: {num_steps} steps spend ε = {spent:.3g}, but the noise was chosen for ε = "
                f"{terms.epsilon:g}. Give sampler.privacy this num_steps, or end the run in time "
                "with enforce_budget=True."
            )
        return None
    if ledger.config is not None:
        _check_same_config(ledger.config, terms, folder)
    budget = PrivacyBudget(folder, terms, ledger, num_steps)
    # A run may have begun without a ledger. An island's step can exceed its sampler's count.
    if ledger.config is None and (record := newest_record(checkpoint_folder(folder))):
        budget.spent = min(record["step"], (record["data"] or {}).get("step", record["step"]))
    return budget


def check_not_private(caller: str, folder: Path) -> None:
    """Raises ``ValueError`` if the run in the folder counts its ε; all processes call it."""
    if read_ledger(folder).config is not None:
        raise ValueError(
            f"{caller}: {folder} holds a private run, whose guarantee any step without its noise "
            "would void. Give the Trainer the privacy= with which it began, or use another folder."
        )


def check_guarantee(
    guarantee: PrivacyGuarantee,
    step: int,
    privacy: Privacy | None,
    budget: PrivacyBudget | None,
    folder: Path,
) -> None:
    """Warns if the run that ``fit`` takes up at this step has lost its guarantee, or is about to.

    Raises:
      ValueError: it has, and would count its ε.
    """
    if guarantee.is_void(step) and budget is not None:
        raise ValueError(
            f"fit: {VOID_MESSAGE}, and no budget can be enforced in {folder}. Begin in a new folder from "
            "weights that had only private steps, or go on without enforce_budget=True."
        )
    guarantee.warn_on_resume("fit", folder, step, privacy)


def check_sampler(batches: Any, privacy: Privacy | None, budget: PrivacyBudget | None) -> None:
    """Refuses a sampler without privacy, and other batches than those for which ε is counted."""
    if privacy is None and isinstance(batches, PoissonSampler):
        raise ValueError(
            "fit: the batches are a PoissonSampler, but the step is not private. Pass "
            "Trainer(..., privacy=sampler.privacy(...)), or plain batches."
        )
    if budget is None:
        return
    rate = budget.config.batch / budget.config.num_documents
    if (found := batches.state().get("sampling_rate")) != rate:
        came = "no PoissonSampler" if found is None else f"samples at the rate {found:.3g}"
        raise ValueError(
            f"fit: the privacy budget is for samples at the rate {rate:.3g}, but the batches are "
            f"{came}. Pass the sampler whose privacy() the Trainer has got."
        )


def _check_same_config(saved: DPConfig, given: DPConfig, folder: Path) -> None:
    """The ledger counts steps, so all of them must cost the same."""
    for name, then in dataclasses.asdict(saved).items():
        if name != "epsilon" and not math.isclose(then, now := getattr(given, name), rel_tol=1e-6):
            raise ValueError(
                f"fit: {folder} has taken private steps with {name} {then:g}, not {now:g}; go on "
                "with the sampler and privacy= with which it began. A run in another folder adds "
                "its ε to this one's."
            )
