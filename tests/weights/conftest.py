"""Fixtures that these tests share with others."""

from tests.models.pretrained.hub import ask  # noqa: F401
from tests.trainer.conftest import small_weights_sharded, without_pictures  # noqa: F401
