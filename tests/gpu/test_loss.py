"""The loss on GPUs: few chunks, the planner's number of them, and products in the compute dtype."""

import dataclasses

import pytest

from jdml.models.loss import LOGIT_BYTES
from jdml.plan import Algorithm, Case, Layout, parse_topology
from jdml.sharding.programs import hlo
from tests.gpu.programs import SMALL, compile_quickly, decoder_step

WIDE = {"vocab_size": 2**17, "num_layers": 1, "embed_dim": 512, "mlp_dim": 2**14}


@pytest.mark.quick("one")
@pytest.mark.parametrize(
    "layout", [Layout(), Layout(data=2, fsdp=2, model=2)], ids=["one", "sharded"]
)
def test_chunks_are_as_large_as_their_memory_allows(layout):
    seq = 8192
    text = compile_quickly(decoder_step(layout, seq=seq, **WIDE)[0]).as_text()
    products, operands = [], set()
    for computation in hlo.parse(text).computations.values():
        for this in computation.instructions.values():
            if this.target.startswith("__cublas"):
                products.append(this)
                operands |= {computation.instructions[name].type[:4] for name in this.operands[:2]}
    assert operands == {"bf16"}

    results = (hlo.parse_arrays(this.type)[0] for this in products)
    largest = max(x.num_bytes for x in results if x.dtype == "f32")
    assert LOGIT_BYTES / 2 < largest <= LOGIT_BYTES
    config = dataclasses.replace(SMALL, **WIDE)
    case = Case(
        config, parse_topology("h100:8"), 2 * layout.num_batch_shards, seq, Algorithm("exact")
    )
    _, logits = case.on_chip(layout).loss_chunks
    assert largest == pytest.approx(4 * logits, rel=0.01)  # pieces of the head are padded
