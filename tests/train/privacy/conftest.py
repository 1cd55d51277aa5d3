"""The same noise and samples in every run of a test."""

import random
from types import SimpleNamespace

import pytest

from jdml.train.privacy import secret


@pytest.fixture(autouse=True)
def seeded_secrets(monkeypatch):
    """Replaces the system's random bytes. Unlike with ``insecure_seed``, each secret is new."""
    monkeypatch.setattr(secret, "os", SimpleNamespace(urandom=random.Random(0).randbytes))
