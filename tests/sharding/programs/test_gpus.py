"""What needs no CUDA plugin; ``tests/gpu`` has the rest."""

import jax
import pytest

from jdml.sharding import compiling_without_gpus, gpu_devices, make_mesh, overlap_options


@pytest.mark.parametrize(
    ("chip", "num_gpus", "words"),
    [
        ("v100", 8, "one of .*a100, h100"),
        ("h100", 12, "whole nodes of 8, got 12"),
        ("h100", 0, "got 0"),
        ("h100", 8, r"pip install .*'jax\[cuda13\]=="),
    ],
)
def test_refused(chip, num_gpus, words, monkeypatch):
    monkeypatch.setattr("jdml.sharding.programs.gpus.has_cuda_plugin", lambda: False)
    with pytest.raises(ValueError, match=words):
        gpu_devices(chip, num_gpus)


def test_the_block_restores_what_it_changes():
    from jax._src.cudnn import fused_attention_stablehlo as cudnn

    before = (
        cudnn.get_custom_call_name(False, False, False),
        jax.config.jax_enable_compilation_cache,
    )
    with compiling_without_gpus():
        assert cudnn.get_custom_call_name(False, False, False).startswith("opaque")
        assert not jax.config.jax_enable_compilation_cache
    assert cudnn.get_custom_call_name(False, False, False) == before[0]
    assert jax.config.jax_enable_compilation_cache == before[1]


def test_cpus_get_no_options_for_overlap():
    assert overlap_options(make_mesh({"data": -1})) == {}
