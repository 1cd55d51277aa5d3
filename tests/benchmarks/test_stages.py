"""The benchmark of two pipeline stages in a small run."""

import json

import numpy as np
import pytest

from benchmarks.decoder.problem import Shape
from benchmarks.harness.task import steps_to
from benchmarks.stages import __main__ as stages
from benchmarks.stages.problem import Task


def test_the_step_of_a_target_is_interpolated():
    valid = [(10, 3.0), (20, 2.0), (30, 1.0)]
    assert [steps_to(target, valid) for target in (1.5, 3.5, 0.5)] == [25, 10, None]


@pytest.mark.slow
@pytest.mark.peers
def test_two_processes_send_each_token_once_and_start_with_equal_losses(network, tmp_path, capsys):
    shape = Shape(num_layers=2, embed_dim=128, num_heads=1, num_kv_heads=1, head_dim=8, mlp_dim=8)
    task = Task(shape, batch=8, seq_len=128, steps=4, eval_every=2, eval_batches=1)
    options = stages.Options(
        task, codecs=("int8",), rates=(0,), micro_batches=(2,), timed_steps=2, out=tmp_path
    )
    stages.main(options)
    assert "jdml, int8" in capsys.readouterr().out
    times = {name: x["0"] for name, x in json.loads(options.file("times.json").read_text()).items()}
    # Tokens and the rows of two tables, with a scale each; the rest is headers and notices.
    payload = (8 * 128 + 2 * 256) * (128 + 4)
    assert payload < times["int8"]["sent"] < 1.15 * payload
    np.testing.assert_allclose(times["float32"]["train"], times["int8"]["train"], rtol=1e-3)
