"""Layers of different kinds are grouped into stacks, and run in their order in few periods."""

import dataclasses
import itertools
import json

import pytest

from jdml.models import TransformerConfig
from jdml.models.transformer.config import config_of
from jdml.models.transformer.rotary import RopeScaling
from jdml.models.transformer.stacks import Stack, periods_of
from jdml.models.transformer.variants import BlockParts, GlobalHeads, SharedKeys


def test_periods_visit_every_layer_in_order():
    for kinds in itertools.product("abc", repeat=7):
        stacks = [
            Stack(kind, tuple(n for n, own in enumerate(kinds) if own == kind), None)
            for kind in dict.fromkeys(kinds)
        ]
        visited = [
            run.stack.layers[run.start + turn * run.length + n]
            for period in periods_of(stacks)
            for turn in range(period.repeats)
            for run in period.runs
            for n in range(run.length)
        ]
        assert visited == list(range(7)), kinds


def test_each_kind_is_compiled_once_if_the_pattern_repeats():
    config = TransformerConfig(
        num_layers=35,
        window=4,
        window_layers=(True, True, True, True, False),
        global_heads=GlobalHeads(64, 1),
        shared_keys=SharedKeys(20, 2),
    )
    found = [
        (period.repeats, [(run.stack.name, run.length) for run in period.runs])
        for period in periods_of(config.stacks)
    ]
    assert found == [
        (3, [("window", 4), ("full", 1)]),
        (4, [("window_shared", 4), ("full_shared", 1)]),
    ]


def test_a_configuration_comes_back_from_json():
    config = TransformerConfig(
        rope_scaling=RopeScaling(2.0, "longrope", short_factors=(1.0,), long_factors=(2.0,)),
        parts=BlockParts(rope_share=1 / 16),
        shared_keys=SharedKeys(1),
    )
    assert config_of(json.loads(json.dumps(dataclasses.asdict(config)))) == config


@pytest.mark.parametrize(
    ("make", "named"),
    [
        (lambda: TransformerConfig(parts=BlockParts(norm_across_heads=True)), "query_key_norm"),
        (lambda: TransformerConfig(parts=BlockParts(dense_mlp_dim=8)), "num_experts"),
        (lambda: TransformerConfig(parts=BlockParts(rope_share=0.1)), "rope_share"),
        (lambda: TransformerConfig(global_heads=GlobalHeads(8, 3)), "num_kv_heads=3"),
        (lambda: TransformerConfig(shared_keys=SharedKeys(4)), "shared_keys"),
        (lambda: RopeScaling(2.0, "linear", beta_fast=8.0), "beta_fast"),
        (lambda: RopeScaling(2.0, "longrope"), "short_factors"),
    ],
)
def test_parts_that_do_not_fit_are_refused(make, named):
    with pytest.raises(ValueError, match=named):
        make()
