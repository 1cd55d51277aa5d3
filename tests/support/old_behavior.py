"""Lets a Trainer start its runs as an earlier release did."""

import contextlib
from unittest import mock

from jdml._behavior import TrainerBehavior


@contextlib.contextmanager
def with_latest_behavior(version):
    """Unsets the flags of later versions, so that these versions do not exist."""
    with contextlib.ExitStack() as stack:
        for name, flag in list(vars(TrainerBehavior).items()):
            if getattr(flag, "version", 0) > version:
                stack.enter_context(mock.patch.object(TrainerBehavior, name, False))
        yield
