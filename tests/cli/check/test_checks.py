"""Every comparison of ``jdml check`` passes on CPUs, and fails with a fault of its kind."""

import dataclasses
import types

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from jdml.cli import check as cli
from jdml.cli.check import codecs, custom_step, kernels, parallelism, report, speed, trainer
from jdml.cli.check.result import Check, CheckResult, compared
from jdml.communicate import all_reduce_mean
from jdml.communicate import codecs as public_codecs
from jdml.compiler.costs.chips.hardware import CHIPS
from jdml.compiler.costs.schedule.estimate import replay_schedule
from jdml.compiler.costs.schedule.rates import LAUNCH_SECONDS
from jdml.models.transformer import forms
from jdml.train import Checkpointer
from jdml.train.task.pure_loss import ModelLoss

TWO = jax.devices()[:2]


def status(checks, name):
    (check,) = (check for check in checks if check.name.removesuffix(" (lossy)").endswith(name))
    return check.run().status


def run_kernel_check(name, devices=TWO, dtype="float32"):
    (check,) = (check for check in kernels.checks(devices, dtype) if check.name.endswith(name))
    return check.run()


@pytest.mark.slow
@pytest.mark.parametrize("name", kernels.FORMS)
def test_a_form_of_attention_passes_and_names_what_ran(name):
    """CPUs store the scores of short sequences, and those with a bias."""
    form = kernels.FORMS[name]
    result = run_kernel_check(name, dtype="bfloat16")
    assert result.status == "ok"
    assert result.text.endswith("; unfused" if form.length < 512 or form.has_bias else "; tiled")


@pytest.mark.slow
@pytest.mark.parametrize("fault", [{"segment_ids": None}, {"window": kernels.WINDOW + 1}])
def test_the_decoders_attention_with_a_wrong_mask_fails(monkeypatch, fault):
    assert run_kernel_check("decoder").status == "ok"
    sound = forms.divided_attention
    monkeypatch.setattr(forms, "divided_attention", lambda *x, **given: sound(*x, **given | fault))
    assert run_kernel_check("decoder").status == "FAILED"


@pytest.mark.slow
@pytest.mark.parametrize(("num_devices", "dtype"), [(1, "bfloat16"), (2, "float16")])
def test_experts_with_a_wrong_gradient_fail(monkeypatch, num_devices, dtype):
    result = run_kernel_check("ragged_dot", TWO[:num_devices], dtype)
    assert result.status == "ok"
    assert result.text.endswith("; grouped matmuls")
    monkeypatch.setattr(
        "jdml.custom_step.planned_gradient.PlannedGradient._constrain_like_weights",
        lambda _, gradients: jax.tree.map(lambda x: 1.05 * x, gradients),
    )
    assert run_kernel_check("ragged_dot", TWO[:num_devices], dtype).status == "FAILED"


def test_every_codec_is_checked():
    factories = {name for name in public_codecs.__all__ if name.islower()}
    assert factories - {"identity"} == codecs.CODECS.keys() - {"exact"}


@pytest.mark.quick("exact")
@pytest.mark.parametrize("name", codecs.CODECS)
def test_a_codec_passes(name):
    assert status(codecs.checks(TWO), f" {name}") == "ok"
    assert codecs.CODECS[name][1] < 1  # the error of a result of zeros


def loses_a_worker(x, axis, *codec, **options):
    first = jax.lax.all_gather(x, axis)[0]
    return all_reduce_mean(first, axis, *codec, **options)


def decodes_to_zeros(x, axis, *codec, **options):
    return 0 * x, x  # the residual makes up for it


def disagrees(x, axis, *codec, **options):
    mean, residual = all_reduce_mean(x, axis, *codec, **options)
    return mean + 1e-6 * jax.lax.axis_index(axis), residual


@pytest.mark.quick("decodes_to_zeros")
@pytest.mark.parametrize("fault", [loses_a_worker, decodes_to_zeros, disagrees])
def test_a_faulty_all_reduce_fails(monkeypatch, fault):
    monkeypatch.setattr(codecs, "all_reduce_mean", fault)
    assert status(codecs.checks(TWO), "one_bit") == "FAILED"


@pytest.mark.slow
@pytest.mark.parametrize("name", parallelism.KINDS.values())
def test_a_step_passes(tmp_path, name):
    assert status(parallelism.checks(TWO, "float32", tmp_path), name) == "ok"


@pytest.mark.slow
def test_a_step_that_loses_samples_fails(monkeypatch, tmp_path):
    """All kinds of parallelism share the comparison."""
    name = parallelism.KINDS["data"]
    assert status(parallelism.checks(TWO, "float32", tmp_path), name) == "ok"
    sound = parallelism._batch

    def half_twice(rows, number):
        return jax.tree.map(lambda x: np.tile(x[: rows // 2], (2, 1)), sound(rows, number))

    with monkeypatch.context() as patch:  # the reference draws its batch later
        patch.setattr(parallelism, "_batch", half_twice)
        checks = parallelism.checks(TWO, "float32", tmp_path)
    assert status(checks, name) == "FAILED"


@pytest.mark.slow
def test_a_resume_that_loses_the_optimisers_state_fails(monkeypatch, tmp_path):
    checks = parallelism.checks(TWO[:1], "float32", tmp_path)
    assert status(checks, "resume") == "ok"
    sound = Checkpointer.restore

    def forgetting(self, *args, **options):
        restored = sound(self, *args, **options)
        zeros = jax.tree.map(lambda x: 0 * x, restored.state.opt_state)
        return restored._replace(state=restored.state._replace(opt_state=zeros))

    monkeypatch.setattr(Checkpointer, "restore", forgetting)
    assert status(checks, "resume") == "FAILED"
    assert not list(tmp_path.iterdir())


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["fsdp", "int8", "admm"])
def test_a_custom_step_with_a_wrong_gradient_fails(kind, monkeypatch):
    assert status(custom_step.checks(TWO[:1]), kind) == "skipped"
    assert status(custom_step.checks(TWO), kind) == "ok"
    monkeypatch.setattr(
        "jdml.custom_step.planned_gradient.PlannedGradient._constrain_like_weights",
        lambda _, gradients: jax.tree.map(lambda x: 2 * x, gradients),
    )
    assert status(custom_step.checks(TWO), kind) == "FAILED"


@pytest.mark.slow
def test_a_trainer_with_a_wrong_gradient_fails(monkeypatch):
    assert status(trainer.checks(TWO[:1]), "convolutions") == "skipped"
    assert status(trainer.checks(jax.devices()), "convolutions") == "ok"
    sound = ModelLoss.__call__

    def doubled(*arguments):
        loss, others = sound(*arguments)
        return 2 * loss - jax.lax.stop_gradient(loss), others

    monkeypatch.setattr(ModelLoss, "__call__", doubled)
    assert status(trainer.checks(jax.devices()), "convolutions") == "FAILED"


@pytest.mark.slow
def test_the_speeds_follow_from_the_time(monkeypatch):
    small = speed.Sizes(100, 10**6, parallelism.SMALL, 2, 50)
    monkeypatch.setattr(speed, "ON_CPUS", small)
    monkeypatch.setattr(speed, "find_chip", lambda kind: types.SimpleNamespace(flops=1e9))
    clock = iter(np.arange(0, 1, 0.01))
    monkeypatch.setattr(speed, "time", types.SimpleNamespace(perf_counter=lambda: next(clock)))
    monkeypatch.setattr(speed, "can_estimate", lambda device: True)
    estimates = []

    def estimate(compiled):
        estimates.append(replay_schedule(compiled, chip=CHIPS["h100"]))
        return estimates[-1]

    monkeypatch.setattr(speed, "estimate_step_time", estimate)
    product, links, step = (check.run() for check in speed.checks(TWO, "float16"))
    assert product == ("slow", "0.0002 TFLOP/s per device, 20% of the peak")
    assert links.text.startswith("4.00 MB in 10 ms, 400.00 MB/s")
    assert step.text.startswith("20,000 tokens/s")
    # The number of kernels depends on JAX's version, and their launches dominate so small a step.
    launch_seconds = estimates[0].num_launches * LAUNCH_SECONDS
    assert 0 < estimates[0].seconds - launch_seconds < 1e-3
    assert step.text.endswith(f"; measured 10 ms, {estimates[0]}")


def test_gpus_that_jax_does_not_use_fail(monkeypatch):
    monkeypatch.setattr(report, "nvidia_gpus", lambda: [b"one"])
    checks = report.machine_checks(TWO)
    assert status(checks, "accelerators") == "skipped"  # the tests ask for the CPU
    monkeypatch.setattr(type(jax.config), "values", {"jax_platforms": None})
    assert status(report.machine_checks(TWO), "accelerators") == "FAILED"


def test_nan_exceeds_every_limit():
    assert compared({"a": (0.0, 0.1), "b": (jnp.nan, 1.0)}).status == "FAILED"


def test_the_report_survives_an_error_and_names_the_remedy(monkeypatch, tmp_path, capsys):
    file = tmp_path / "new/report.txt"

    def crash():
        assert file.read_text().endswith("second\n")  # all that is left if the process dies here
        raise RuntimeError("no\nkernel")

    first = Check("first", lambda: CheckResult("ok", "fine"), "Nothing.")
    checks = [first, Check("second", crash, "Update it."), dataclasses.replace(first, name="third")]
    monkeypatch.setattr(cli, "all_checks", lambda *_: checks)
    with pytest.raises(SystemExit, match=r"^1$"):
        cli.command(["--out", str(file.parent)])
    report = file.read_text()
    assert report in capsys.readouterr().out
    assert "RuntimeError: no kernel" in report
    assert "2 ok, 1 FAILED" in report
    assert report.endswith("second: Update it.\n")
    cli.command(["--out", str(file.parent), "--only", "third"])
    with pytest.raises(SystemExit, match=r"^2$"):
        cli.command(["--out", str(file.parent), "--only", "fourth"])
