"""The fixture for tests with a hub on this machine."""

from tests.models.pretrained.hub import ask  # noqa: F401
