"""Tracks whether a run's differential privacy guarantee still holds.

If a private run is resumed without ``privacy=``, its later steps add no noise, and the guarantee is
*void* from then on. Checkpoints and exports record this, so that loading such weights warns.
"""

import dataclasses
from pathlib import Path

from jdml.runtime.warn import warn_once_per_job
from jdml.runtime.warning_categories import PrivacyWarning
from jdml.train.privacy.settings import Privacy
from jdml.train.saving.record import Json

FORMAT = "jdml.guarantee.1"
"""The format of the entry ``guarantee`` of a checkpoint, and the key in an export's metadata."""

VOID_MESSAGE = (
    "these weights come from a private run that has gone on without its privacy=, so no ε holds"
)
"""The warning for weights without a guarantee. Exports store this text in their metadata."""


@dataclasses.dataclass(frozen=True)
class PrivacyGuarantee:
    """The last step of a run for which its privacy guarantee holds.

    Attributes:
      is_private: Whether the run is or was private. Other runs have no guarantee to lose.
      last_step: The last private step, or None if no other steps follow it. -1 if the initial
        weights had already lost their guarantee.
    """

    is_private: bool = False
    last_step: int | None = None

    @classmethod
    def from_record(cls, record: Json) -> "PrivacyGuarantee":
        """Reads the guarantee from checkpoint metadata; a newer format raises ``ValueError``."""
        if (entry := record.get("guarantee")) is None:
            # Up to jdml 0.5, a private run can only be recognized by its sampler's saved state.
            position = record.get("data")
            return cls(isinstance(position, dict) and {"num_rows", "sampling_rate"} <= {*position})
        if entry["format"] != FORMAT:
            raise ValueError(f"jdml {record['jdml']} has saved this private run; upgrade to it.")
        return cls(entry["is_private"], entry["last_step"])

    def to_record(self, privacy: Privacy | None) -> Json:
        """Returns the metadata entries for checkpoints saved by a step with this ``privacy``."""
        if privacy is None and not self.is_private:
            return {}
        return {"guarantee": {"format": FORMAT, **dataclasses.asdict(self)}}

    def is_void(self, step: int) -> bool:
        """Returns whether the weights of this step have lost the guarantee."""
        return self.last_step is not None and step > self.last_step

    def continue_from(self, step: int, privacy: Privacy | None) -> "PrivacyGuarantee":
        """Returns the guarantee if the run continues from ``step`` with this ``privacy``."""
        if self.is_void(step):
            return self
        if privacy is not None and privacy.noise_multiplier > 0:
            return PrivacyGuarantee(is_private=True)
        return PrivacyGuarantee(True, step) if self.is_private else self

    def warn_if_void(self, caller: str, step: int) -> None:
        """Warns if the weights of this step have lost the guarantee."""
        if self.is_void(step):
            warn_once_per_job(f"{caller}: {VOID_MESSAGE}.", PrivacyWarning)

    def warn_on_resume(self, caller: str, folder: Path, step: int, privacy: Privacy | None) -> None:
        """Warns if a run that resumes at ``step`` has lost its guarantee, or is about to."""
        if self.is_void(step):
            self.warn_if_void(caller, step)
        elif self.continue_from(step, privacy).last_step is not None:
            warn_once_per_job(
                f"{caller}: {folder} holds a private run, but this "
                f"{'Trainer' if caller == 'fit' else 'step'} has no privacy=. Any further step on "
                "the private data voids the guarantee; to keep it, pass the sampler and the "
                "privacy= with which the run began.",
                PrivacyWarning,
            )


def inherit_guarantee(are_void: bool) -> PrivacyGuarantee:
    """Returns the guarantee of a new run from loaded weights. Only a void one is inherited."""
    return PrivacyGuarantee(True, -1) if are_void else PrivacyGuarantee()


def is_privacy_void(record: Json) -> bool:
    """Returns whether the weights of a checkpoint have lost their guarantee."""
    return PrivacyGuarantee.from_record(record).is_void(record.get("step", 0))
