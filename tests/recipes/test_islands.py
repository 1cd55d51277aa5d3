import dataclasses
import json

import pytest

from jdml.islands import dense, sparse
from jdml.models import TransformerConfig
from jdml.models.transformer.rotary import RopeScaling
from jdml.recipes.islands import IslandOptions, _common_fields

HOME = {"store": "s3://bucket/run", "name": "home"}


@pytest.mark.parametrize(
    ("options", "rule"),
    [
        ({}, dense("int4")),
        ({"rule": "diloco", "codec": "int2"}, dense("int2", 0.7, 0.9)),
        ({"rule": "diloco", "outer_rate": 0.5, "outer_momentum": 0.0}, dense("int4", 0.5)),
        ({"rule": "sparse", "density": 0.25}, sparse(0.25)),
    ],
)
def test_the_options_select_the_rule(options, rule):
    assert IslandOptions(**HOME, **options).island().rule == rule


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"max_age": 2}, "--islands.max-age needs --islands.store"),
        ({"store": "folder"}, "needs --islands.name"),
        (HOME | {"name": "../up"}, "name is '../up'; expected 1 to 64 letters"),
        (HOME | {"delay": 31}, "delay is 31; expected 0 to 30 steps"),
        (HOME | {"rule": "sparse", "codec": "int8"}, "codec is not used by --islands.rule sparse"),
        (HOME | {"outer_momentum": 0.9}, "outer-momentum is not used by --islands.rule local"),
    ],
)
def test_no_option_is_ignored(options, message):
    with pytest.raises(ValueError, match=message):
        IslandOptions(**options)


def test_each_island_has_its_own_order_of_the_data():
    assert IslandOptions().seed(3) == 3
    assert len({IslandOptions("folder", name).seed(seed) for name in "ab" for seed in (0, 1)}) == 4


def test_the_common_fields_of_a_model_are_those_that_the_first_stores_have():
    config = TransformerConfig(rope_scaling=RopeScaling(8.0))
    common = _common_fields(json.loads(json.dumps(dataclasses.asdict(config))))
    assert list(common)[-1] == "init_std"
    assert list(common["rope_scaling"])[-1] == "original_seq_len"
