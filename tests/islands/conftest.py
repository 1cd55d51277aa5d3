"""Islands without short time limits."""

import pytest

from tests.support.waiting import PATIENCE


@pytest.fixture(autouse=True)
def patient_islands(monkeypatch):
    """An island's requests and its last heartbeat arrive also if the machine stalls."""
    monkeypatch.setattr("jdml.islands.training.start.SHORTEST_TIMEOUT", PATIENCE)
    monkeypatch.setattr("jdml.islands.training.runner.LEAVING_SECONDS", PATIENCE)
