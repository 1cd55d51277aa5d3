"""The same noise and samples in every run of a test, and islands without short time limits."""

from tests.islands.conftest import patient_islands  # noqa: F401
from tests.train.privacy.conftest import seeded_secrets  # noqa: F401
