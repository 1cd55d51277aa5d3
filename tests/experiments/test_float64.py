"""Experiments move their float64 from TPUs to the CPU, and leave other platforms alone."""

from types import SimpleNamespace

import pytest
from rich.console import Console

from experiments import float64


def fake_jax(platforms):
    def list_devices(backend):
        raise RuntimeError(f"Unknown backend {backend}")

    values = {"jax_platforms": platforms}
    config = SimpleNamespace(values=values, update=values.__setitem__)
    return SimpleNamespace(config=config, local_devices=list_devices)


@pytest.mark.parametrize(("given", "used"), [("tpu,cpu", "cpu"), ("tpu", "cpu"), ("cuda", "cuda")])
def test_a_whole_experiment_leaves_only_tpus(given, used, monkeypatch, capsys):
    monkeypatch.setattr(float64, "jax", fake_jax(given))
    float64.avoid_tpus(Console())
    assert float64.jax.config.values["jax_platforms"] == used
    assert ("runs on the host's CPU" in capsys.readouterr().out) == (used != given)


def test_tpus_without_the_cpu_are_refused(monkeypatch):
    monkeypatch.setattr(float64, "jax", fake_jax("tpu"))
    mesh = SimpleNamespace(devices=SimpleNamespace(flat=[SimpleNamespace(platform="tpu")]))
    with pytest.raises(ValueError, match="JAX_PLATFORMS=tpu leaves it out; set JAX_PLATFORMS=tpu,"):
        float64.choose_float64_mesh(mesh, Console())
