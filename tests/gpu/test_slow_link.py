"""Between two nodes of H100s, with FSDP in each, only a method's exchange travels."""

import pytest

from tests.gpu.programs import compile_quickly, gpu_mesh
from tests.support.slow_link import assert_only_exchange, labels, sent_by, trainer_of

SHAPE = {"rows": 64, "length": 2048, "width": 2048, "vocabulary": 32_000}


@pytest.mark.parametrize("method", ["one loss", "int8", "own losses", "local steps"])
def test_logits_stay_in_their_node(method):
    mesh = gpu_mesh({"data": 2, "fsdp": 8})
    compiled = compile_quickly(trainer_of(labels, method, mesh, accumulate=4, **SHAPE).lower())
    weight_bytes = 2 * SHAPE["width"] * SHAPE["vocabulary"] * 4
    assert_only_exchange(sent_by(compiled, mesh), method, weight_bytes // 8)
