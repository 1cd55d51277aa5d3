"""With the guard, layers that are sharded by rows give one device's result (``sweep.py``)."""

import math

import pytest

from jdml.sharding import collectives
from tests.one_device.chains import Chain, ShardedChain, draw_chain
from tests.one_device.layers import Conv, Crop, Pad, Pool, Resize

SEQ, DATA_AND_SEQ = {"seq": 4}, {"data": 2, "seq": 4}

WRONG_IN_XLA = {
    "halos longer than shards": Chain(
        {"seq": 4, "model": 2}, (1, 4, 4), (Conv(7, (3, 3), stride=2),), channels_last=False
    ),
    "transposed on one row": Chain(
        {"seq": 2}, (1, 1, 1), (Conv(3, (3, 0), 16, input_dilation=2, groups=0),)
    ),
    "dilating one row per device": Chain(SEQ, (1, 2, 4), (Pad("lax", (8, 4), interior=1),)),
}

NOT_COMPILED_BY_XLA = {
    "dilated input that is cropped": Chain(SEQ, (2, 4, 45), (Conv(2, (2, 2), 8, stride=2),)),
    "dilated stride": Chain(
        {"data": 2, "seq": 3}, (4, 4, 18), (Conv(5, (0, 1), stride=2, dilation=2),)
    ),
    "one window": Chain(SEQ, (1, 8, 8), (Conv(7, (0, 0), 16, stride=4),), channels_last=False),
    "pooling to one row": Chain({"seq": 2}, (1, 8, 2, 6), (Pool("mean", 7, 2, (6, 0)),)),
    "slice within one stride": Chain(SEQ, (2, 1, 4), (Crop((3, 0), stride=3),)),
    "padding that keeps no row": Chain(SEQ, (2, 8, 2), (Pad("lax", (4, -3)),)),
    "interior padding that crops": Chain(SEQ, (2, 4, 47), (Pad("lax", (-1, -3), interior=2),)),
}

# XLA needs no guard for these, although they resemble its faults.
RIGHT_IN_XLA = {
    "overlapping max pooling": Chain(SEQ, (1, 4, 48, 6), (Pool("max", 3, 1, (1, 1)),)),
    "uneven max pooling": Chain(SEQ, (1, 4, 11), (Pool("max", 5, 2, (2, 0)),)),
    "padding that keeps three rows": Chain({"seq": 8}, (1, 1, 30), (Pad("lax", (-27, 2)),)),
    "uneven scatter": Chain(DATA_AND_SEQ, (4, 1, 31), (Resize("nearest", 2),)),
    "uneven stride": Chain(
        {"data": 2, "seq": 2, "model": 2}, (2, 1, 23, 2), (Conv(1, (0, 0), 1, stride=3),)
    ),
}

LAYERS_WITH_HALOS = {
    "same": (Conv(3, (1, 1)),),
    "strided": (Conv(3, (1, 1), stride=2),),
    "depthwise": (Conv(7, (3, 3), groups=0),),
    "transposed": (Conv(4, (2, 2), input_dilation=2),),
    "periodic": (Pad("wrap", (1, 1)), Conv(3, (0, 0))),
    "reflected": (Pad("reflect", (3, 2)), Conv(6, (0, 0))),
    "max pooling": (Pool("max", 3, 2, (1, 1)),),
}


@pytest.mark.quick("halos longer than shards", "pooling to one row")
@pytest.mark.parametrize("fault", WRONG_IN_XLA | NOT_COMPILED_BY_XLA)
def test_chains_that_xla_gets_wrong_are_right(fault):
    chain = (WRONG_IN_XLA | NOT_COMPILED_BY_XLA)[fault]
    assert not ShardedChain(chain).list_wrong_results()


@pytest.mark.quick("overlapping max pooling-guarded")
@pytest.mark.parametrize("is_guarded", [True, False], ids=["guarded", "plain"])
@pytest.mark.parametrize("name", RIGHT_IN_XLA)
def test_similar_chains_are_right_with_and_without_the_guard(name, is_guarded):
    assert not ShardedChain(RIGHT_IN_XLA[name], is_guarded).list_wrong_results()


@pytest.mark.slow
def test_a_shard_of_a_kernel_can_be_as_long_as_the_input_dilation():
    chain = Chain({"seq": 8}, (1, 1, 8, 4), (Conv(4, (4, 0), input_dilation=2),))
    assert not ShardedChain(chain).list_wrong_results()


@pytest.mark.slow
def test_without_the_guard_a_strided_convolution_has_a_wrong_gradient():
    """If this fails, XLA is mended: run ``sweep.py --unguarded``."""
    layers = (Conv(7, (3, 3), stride=2),)
    chain = Chain({"seq": 4, "model": 2}, (1, 4, 4), layers, channels_last=False)
    unguarded = ShardedChain(chain, is_guarded=False)
    assert unguarded.list_wrong_results() == ["input gradient"]


@pytest.mark.quick("transposed", "reflected")
@pytest.mark.parametrize("kind", LAYERS_WITH_HALOS)
def test_721_rows_are_right_and_send_only_halos(kind):
    shape = (2, 4, 721, 16)
    sharded = ShardedChain(Chain(DATA_AND_SEQ, shape, LAYERS_WITH_HALOS[kind]))
    sent = sum(x.sent_bytes for x in collectives(sharded.compile(), sharded.mesh))
    shard_bytes = 4 * math.prod(shape) / sharded.mesh.size
    assert 0 < sent < shard_bytes / 2
    assert not sharded.list_wrong_results()


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["conv", "chains"])
def test_drawn_chains_are_right(kind):
    chains = [draw_chain(kind, seed) for seed in range(8)]
    assert not [chain for chain in chains if ShardedChain(chain).list_wrong_results()]
