"""Fixtures that these tests share with the Trainer's."""

from tests.trainer.conftest import small_weights_sharded, without_pictures  # noqa: F401
