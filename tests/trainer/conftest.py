"""Fixtures of the Trainer's tests."""

import pytest

from jdml.compiler.gradient_passes.auto_sharding import weight_sharding
from jdml.compiler.gradient_passes.auto_sharding.infer import infer_specs
from jdml.compiler.gradient_passes.auto_sharding.weight_sharding import choose_weight_sharding


@pytest.fixture
def small_weights_sharded(monkeypatch):
    """By default FSDP would leave every weight of a tiny model whole."""
    monkeypatch.setitem(infer_specs.__kwdefaults__, "min_size", 64)
    monkeypatch.setattr(choose_weight_sharding, "__defaults__", (64, 0))
    monkeypatch.setattr(weight_sharding, "_MIN_SIZE_WORTH_GATHERING", 0)


@pytest.fixture
def without_pictures(monkeypatch):
    """Drawing ``loss.png`` takes longer than a tiny run."""
    monkeypatch.setattr("jdml.trainer.trainer.plot_losses", lambda *_: None)
