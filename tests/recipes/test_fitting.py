"""A run spends less memory if it must, and a lack of memory is one line that names an option."""

import json
import re
import shutil

import jax
import pytest

from jdml.cli import train
from jdml.recipes.job.options import RunOptions
from jdml.recipes.layout import layout
from jdml.recipes.options import parse, run
from jdml.recipes.preflight.memory_plan import plan_memory
from jdml.recipes.pretrain import PretrainOptions, recipe
from jdml.runtime.out_of_memory import OutOfMemoryError, needing_memory
from tests.recipes.trained_runs import TEXT, jdml, resolve, use_devices

MODEL = "--model.num-layers 1 --model.embed-dim 16 --model.mlp-dim 512 --mesh.model 1"
EXHAUSTED = "RESOURCE_EXHAUSTED: Out of memory while trying to allocate 8.00GiB.\nBuffers: …"


@pytest.mark.parametrize(
    "error",
    [
        jax.errors.JaxRuntimeError(EXHAUSTED),
        ValueError(EXHAUSTED),
        jax.errors.JaxRuntimeError("INTERNAL: cuBLAS: CUBLAS_STATUS_ALLOC_FAILED"),
        MemoryError(),
    ],
)
def test_every_command_reports_a_failed_allocation_in_one_line(error, capsys):
    def main(_):
        raise Exception("a library's own words") from error

    with pytest.raises(SystemExit, match="1"):
        run(main, RunOptions, arguments=[])
    (line,) = capsys.readouterr().err.splitlines()
    assert "ran out of memory" in line


def test_the_innermost_phase_explains_and_other_errors_pass():
    outer, inner = needing_memory("The run", "a"), needing_memory("A sample", "b")
    with pytest.raises(OutOfMemoryError, match=r"^A sample"), outer, inner:
        raise ValueError(EXHAUSTED)
    with pytest.raises(ValueError, match="quota"), needing_memory("The run", "a"):
        raise ValueError("RESOURCE_EXHAUSTED: the bucket's quota of requests")


def plan(out, words):
    """Returns a job on one device after its memory is planned, and its profile."""
    given = f"--out {out} --batch 8 --sample-tokens 0 {MODEL} {words}".split()
    (job,) = resolve(parse(PretrainOptions, given), jax.devices()[:1])
    return plan_memory(job, recipe.memory_profile)


def falsify_estimates(out, monkeypatch, error):
    """Makes the whole step's estimate ``error`` times its compiled bytes, and returns those."""
    job, profile = plan(out, "--dry-run")
    scale = error * profile.step / job.layout.estimate.training
    exact = layout.estimate

    def wrong(*arguments):
        found = exact(*arguments)
        return found._replace(training=scale * found.training)

    monkeypatch.setattr(layout, "estimate", wrong)
    return profile.step


@pytest.mark.slow
def test_a_step_that_fits_stays_although_its_estimate_does_not(tmp_path, monkeypatch):
    whole_bytes = falsify_estimates(tmp_path, monkeypatch, 1.3)
    job, _ = plan(tmp_path, f"--mesh.memory {1.01e-9 * whole_bytes}")
    assert job.layout.memory_policy == (1, "dots")


@pytest.mark.slow
def test_the_compiler_corrects_formulas_that_are_too_low(tmp_path, monkeypatch):
    whole_bytes = falsify_estimates(tmp_path, monkeypatch, 0.4)
    job, profile = plan(tmp_path, f"--mesh.memory {0.6e-9 * whole_bytes}")
    assert (job.options.accumulate, job.identity["accumulate"], job.layout.eval_batch) == (2, 2, 4)
    assert profile.evaluation < profile.step <= 0.6 * whole_bytes
    assert "--accumulate 2" in job.notes[-1]


@pytest.mark.slow
def test_a_run_that_cannot_fit_is_one_line_and_writes_nothing(tmp_path, monkeypatch, capsys):
    use_devices(monkeypatch, 1)
    given = "--mesh.memory 0.001 --accumulate 1 --model.remat dots"
    with pytest.raises(SystemExit, match="2"):
        train.command(f"--out {tmp_path / 'run'} --batch 8 {MODEL} {given}".split())
    (line,) = capsys.readouterr().err.splitlines()
    assert re.search(r"does not fit: .* 1.00 MB available; use a larger --accumulate", line)
    assert not list(tmp_path.iterdir())


@pytest.mark.slow
def test_a_stopped_run_keeps_its_micro_batches_and_so_its_losses(tmp_path, monkeypatch):
    use_devices(monkeypatch, 1)
    (tmp_path / "text.txt").write_text(TEXT)
    words = (
        f"--data {tmp_path / 'text.txt'} {MODEL} --model.dropout 0.5 --batch 8 --seq-len 64 "
        "--steps 4 --save-every 2 --no-best --eval-batches 1 --sample-tokens 0"
    )

    def read_losses(out):
        rows = map(json.loads, (out / "exact/metrics.jsonl").read_text().splitlines())
        return [row["loss"] for row in rows if "loss" in row]

    whole = tmp_path / "whole"
    stopped = tmp_path / "stopped"
    printed = jdml("train", words, "--mesh.memory 0.004 --out", whole)
    (count,) = re.findall(r"uses --accumulate ([248]) ", printed)
    shutil.copytree(whole, stopped, ignore=shutil.ignore_patterns("4", "model", "report"))
    given = parse(PretrainOptions, [*words.split(), "--out", str(stopped)])
    (on_other_mesh,) = resolve(given, jax.devices()[:2])
    assert on_other_mesh.options.accumulate == 1

    printed = jdml("train", words, "--out", stopped)  # Without the limit, the whole step would fit.
    assert "resumed at step 2" in printed
    assert f"--accumulate {count} " in printed
    assert read_losses(stopped) == read_losses(whole)


@pytest.mark.slow
def test_a_run_whose_allocator_fails_names_its_options(tmp_path, monkeypatch, capsys):
    def init(*_, **__):
        return jax.block_until_ready(jax.numpy.zeros(2**52, "int8"))

    monkeypatch.setattr(recipe, "init", init)
    with pytest.raises(SystemExit, match="1"):
        train.command(f"--out {tmp_path} {MODEL}".split())
    (line,) = capsys.readouterr().err.splitlines()
    assert re.search(r"ran out of memory; .*--accumulate, --model.remat full", line)
