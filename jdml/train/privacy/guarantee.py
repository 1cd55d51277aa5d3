"""Tracks whether a run's differential privacy guarantee still holds.

A private run does not continue without noise. Weights whose checkpoint or export records such steps
have a *void* guarantee. They pass this mark on, and loading them warns.
"""

import dataclasses
from pathlib import Path
from typing import NoReturn

from jdml.migrations.privacy import migrate_guarantee
from jdml.runtime.warn import warn_once_per_job
from jdml.runtime.warning_categories import PrivacyWarning
from jdml.train.privacy.settings import Privacy, adds_noise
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
    def from_record(cls, record: Json) -> PrivacyGuarantee:
        """Reads the guarantee from checkpoint metadata; a newer format raises ``ValueError``."""
        if (entry := migrate_guarantee(record).get("guarantee")) is None:
            return cls()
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

    def continue_from(self, step: int, privacy: Privacy | None) -> PrivacyGuarantee:
        """Returns the guarantee if the run continues from ``step`` with this ``privacy``."""
        if self.is_void(step):
            return self
        if adds_noise(privacy):
            return PrivacyGuarantee(is_private=True)
        return PrivacyGuarantee(True, step) if self.is_private else self

    def warn_if_void(self, caller: str, step: int) -> None:
        """Warns if the weights of this step have lost the guarantee."""
        if self.is_void(step):
            warn_once_per_job(f"{caller}: {VOID_MESSAGE}.", PrivacyWarning)

    def check_continuation(
        self, caller: str, folder: Path, step: int, privacy: Privacy | None
    ) -> None:
        """Checks that the run may continue from ``step`` with this ``privacy``.

        Raises:
          ValueError: its steps would void the guarantee, or their budget would promise a void one.
        """
        if self.is_void(step):
            if privacy is not None and privacy.budget is not None:
                raise ValueError(
                    f"{caller}: {VOID_MESSAGE}, whatever the budget of further steps. Begin in a "
                    "new folder from weights that had only private steps."
                )
        elif self.is_private and not adds_noise(privacy):
            refuse_without_noise(caller, str(folder))


def refuse_without_noise(caller: str, subject: str) -> NoReturn:
    """Raises the error for a step without noise in a private run."""
    raise ValueError(
        f"{caller}: {subject} holds a private run, whose guarantee any step without noise would "
        "void. Pass the privacy= with which it began; for public data, begin a new run from its "
        "weights."
    )


def inherit_guarantee(are_void: bool) -> PrivacyGuarantee:
    """Returns the guarantee of a new run from loaded weights. Only a void one is inherited."""
    return PrivacyGuarantee(True, -1) if are_void else PrivacyGuarantee()


def is_privacy_void(record: Json) -> bool:
    """Returns whether the weights of a checkpoint have lost their guarantee."""
    return PrivacyGuarantee.from_record(record).is_void(record.get("step", 0))
