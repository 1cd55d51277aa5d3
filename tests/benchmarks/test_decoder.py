"""The decoder that several benchmarks train, its twin in PyTorch, and its own benchmark."""

import dataclasses

import jax
import numpy as np
import pytest

from benchmarks.decoder import __main__ as benchmark
from benchmarks.decoder.problem import ONE_BIT_ADAM, Problem, Shape, Task, write_problem
from benchmarks.harness.task import is_decayed

TINY = Task(
    shape=Shape(num_layers=2, embed_dim=32, num_heads=4, num_kv_heads=2, head_dim=8, mlp_dim=48),
    num_workers=2,
    batch=2,
    seq_len=16,
    steps=28,
    eval_every=14,
    eval_batches=1,
)


@pytest.fixture(scope="module")
def problem(tmp_path_factory):
    path = tmp_path_factory.mktemp("problem") / "problem.npz"
    write_problem(TINY, path)
    return path


def test_the_default_task_is_of_three_million_parameters():
    from jdml.models import TransformerConfig

    config = TransformerConfig(**dataclasses.asdict(Shape()))
    assert 2.9e6 < config.num_params < 3.2e6


@pytest.mark.slow
def test_workers_share_out_the_rows(problem):
    whole = Problem(str(problem), 0, 1)
    parts = [Problem(str(problem), k, 2) for k in range(2)]
    assert whole.train.shape == (28, 4, 17)
    np.testing.assert_array_equal(np.concatenate([p.train for p in parts], axis=1), whole.train)
    np.testing.assert_array_equal(np.concatenate([p.valid for p in parts], axis=1), whole.valid)
    assert whole.rates[0] == 0
    assert len(whole.rates) == TINY.steps


def test_tasks_are_told_apart():
    assert TINY.fingerprint() != Task().fingerprint()
    assert Task().fingerprint() == Task().fingerprint()


@pytest.mark.slow
@pytest.mark.peers
def test_the_twin_has_the_loss_and_the_gradient_of_the_model(problem):
    import torch

    from benchmarks.decoder.twin import Twin, to_jdml, to_torch
    from benchmarks.decoder.worker_jdml import loss_of, tree_of
    from jdml.sharding import no_mesh
    from jdml.sharding.paths import leaves_with_paths

    whole = Problem(str(problem), 0, 1)
    with no_mesh():
        loss, gradient = jax.jit(
            jax.value_and_grad(lambda p: loss_of(TINY.shape)(p, whole.train[0], None)[0])
        )(tree_of(whole.weights))
    twin = Twin(TINY.shape)
    twin.load_state_dict(to_torch(whole.weights, TINY.shape))
    twin_loss = twin(torch.from_numpy(whole.train[0]).long())
    twin_loss.backward()
    assert float(twin_loss.detach()) == pytest.approx(float(loss), rel=1e-6)
    found = to_jdml({n: p.grad for n, p in twin.named_parameters()}, whole.weights)
    wanted = dict(leaves_with_paths(gradient))
    assert found.keys() == wanted.keys()
    for name, x in wanted.items():
        np.testing.assert_allclose(found[name], x, atol=1e-5 * np.abs(x).max(), err_msg=name)
    decayed = {n for n, _ in twin.named_parameters() if is_decayed(n)}
    assert len(decayed) == 2 + 2 * 7  # embedding, head, and seven kernels in each of two layers


@pytest.mark.slow
@pytest.mark.peers
def test_a_run_in_miniature_learns(network):
    losses = benchmark.main(benchmark.Options(TINY, (ONE_BIT_ADAM,)))
    assert losses[ONE_BIT_ADAM] < np.log(TINY.shape.vocab_size)
