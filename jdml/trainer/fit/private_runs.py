"""Checks the arguments of ``Trainer.fit`` that concern differential privacy."""

from typing import Any

from jdml.train import PoissonSampler, Privacy


def check_enforce_budget(enforce_budget: bool | None, privacy: Privacy | None) -> None:
    """Raises ``ValueError`` if ``enforce_budget`` contradicts the Trainer's ``privacy``."""
    has_budget = privacy is not None and privacy.budget is not None
    if enforce_budget and not has_budget:
        raise ValueError(
            "fit: enforce_budget=True needs Trainer(..., privacy=sampler.privacy(epsilon=...))."
        )
    if enforce_budget is False and has_budget:
        raise ValueError(
            "fit: leave out enforce_budget=False, since a privacy budget is always enforced; for "
            "more steps, give sampler.privacy a larger num_steps."
        )


def check_sampler(batches: Any, privacy: Privacy | None) -> None:
    """Rejects a ``PoissonSampler`` without privacy, or with another rate than the budget's."""
    if not isinstance(batches, PoissonSampler):
        return
    if privacy is None:
        raise ValueError(
            "fit: the batches are a PoissonSampler, but the step is not private. Pass "
            "Trainer(..., privacy=sampler.privacy(...)), or plain batches."
        )
    if privacy.budget is None:
        return
    rate = privacy.budget.config.steps(0).sampling_rate
    if batches.sampling_rate != rate:
        raise ValueError(
            f"fit: the privacy budget is for samples at the rate {rate:.3g}, not "
            f"{batches.sampling_rate:.3g}. Pass the sampler whose privacy() the Trainer was given."
        )
