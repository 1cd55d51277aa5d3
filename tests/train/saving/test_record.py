"""The record of a checkpoint, and messages about differences."""

import dataclasses
import json
from pathlib import Path

import pytest

from jdml.models import TransformerConfig
from jdml.train.saving.record import (
    FORMAT,
    config_differences,
    config_to_json,
    fill_defaults,
    seal,
    unseal,
)


def leaf(shape: list[int], dtype: str = "float32") -> dict:
    return {"shape": shape, "dtype": dtype}


def test_a_sealed_record_reads_back():
    record = {"format": FORMAT, "step": 3, "data": {"x": [1, 2.5, None]}, "digests": {"a": 2**63}}
    assert unseal(json.dumps(seal(record)).encode()) == record


def test_any_flipped_bit_of_a_record_is_seen():
    text = json.dumps(seal({"format": FORMAT, "step": 17, "data": {"seed": 5}})).encode()
    for position in range(len(text)):
        for bit in range(8):
            damaged = bytearray(text)
            damaged[position] ^= 1 << bit
            with pytest.raises(ValueError, match=r"record cannot be read|record is damaged"):
                unseal(bytes(damaged))


@pytest.mark.parametrize("text", [b"", b"[]", b"{}", b'{"record": 1}', b"\xff", b"nul"])
def test_what_is_no_record_is_refused(text):
    with pytest.raises(ValueError, match="record cannot be read"):
        unseal(text)


def test_another_format_is_named():
    with pytest.raises(ValueError, match=r"format is 'jdml\.checkpoint\.9'; this version reads"):
        unseal(json.dumps(seal({"format": "jdml.checkpoint.9"})).encode())


def test_configurations_become_plain_and_compare_as_read_back():
    @dataclasses.dataclass(frozen=True)
    class Model:
        width: int = 8
        dims: tuple[int, ...] = (1, 2)
        path: Path = Path("/x")

    @dataclasses.dataclass(frozen=True)
    class Config:
        model: Model = dataclasses.field(default_factory=Model)
        lr: float = 0.1

    config = config_to_json(Config())
    assert config == {"model": {"width": 8, "dims": [1, 2], "path": "/x"}, "lr": 0.1}
    assert config_differences(json.loads(json.dumps(config)), config) == []
    assert config_to_json(None) is None
    with pytest.raises(ValueError, match="mapping or a dataclass instance, got list"):
        config_to_json([1])


def test_differing_keys_are_named_with_both_values():
    saved = {"model": {"layers": 4, "width": 8}, "codec": "int8", "old": 1, "empty": {}}
    given = {"model": {"layers": 6, "width": 8}, "codec": None, "new": "x", "empty": {}}
    assert config_differences(saved, given) == [
        "codec: saved 'int8', given None",
        "model.layers: saved 4, given 6",
        "new: saved (nothing), given 'x'",
        "old: saved 1, given (nothing)",
    ]
    assert config_differences({"clip": float("nan")}, {"clip": float("nan")}) == []
    assert config_differences(None, {"a": 1}) == ["a: saved (nothing), given 1"]


@dataclasses.dataclass(frozen=True)
class Adapter:
    rank: int = 8


@dataclasses.dataclass(frozen=True)
class Model:
    width: int
    window: tuple[int, ...] = (0, 0)
    adapter: Adapter | None = None


@dataclasses.dataclass(frozen=True)
class Run:
    model: Model = dataclasses.field(default_factory=lambda: Model(4, window=(9, 9)))
    clip: float = 1.0
    out: str = "here"


def test_fields_that_are_younger_than_the_checkpoint_had_their_defaults():
    def differences(run: Run, saved: dict) -> list[str]:
        given = config_to_json(
            {"model": run.model, "clip": run.clip}
        )  # without the path of the run
        return config_differences(fill_defaults(saved, given, run), given)

    saved = {"model": {"width": 4}}
    assert differences(Run(Model(4)), saved) == []
    # The default value of the field, not the one of the current run.
    assert differences(Run(), saved) == ["model.window: saved [0, 0], given [9, 9]"]
    assert differences(Run(Model(4, adapter=Adapter())), saved) == [
        "model.adapter: saved None, given (nothing)",
        "model.adapter.rank: saved (nothing), given 8",
    ]
    assert differences(Run(Model(5), clip=2.0), saved) == [
        "clip: saved 1.0, given 2.0",
        "model.width: saved 4, given 5",
    ]
    assert differences(Run(), {}) == []
    assert differences(Run(), {"old": 1}) == ["old: saved 1, given (nothing)"]


def test_a_former_default_with_the_same_results_is_no_difference():
    def differences(saved: str, given: str) -> list[str]:
        config = {"attention": given}
        filled = fill_defaults({"attention": saved}, config, TransformerConfig())
        return config_differences(filled, config)

    assert differences("full", "auto") == []
    assert differences("full", "ring") == ["attention: saved 'full', given 'ring'"]
    assert differences("ring", "auto") == ["attention: saved 'ring', given 'auto'"]
