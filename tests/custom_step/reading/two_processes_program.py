"""Samples in two processes, each with its own prompts, on a `model` axis that spans both."""

import jax
import numpy as np

import jdml

jax.config.update("jax_num_cpu_devices", 2)
me = jdml.initialize().process_id

from jdml.custom_step.reading import copy, planning  # noqa: E402
from jdml.sharding import to_host  # noqa: E402
from tests.custom_step.reading.samplers import (  # noqa: E402
    LENGTH,
    LLAMA,
    NEW,
    PROMPTS,
    llama,
    nnx_decoder,
    shard,
)

mesh = jdml.make_mesh({"data": 1, "fsdp": 4, "model": 1})
own_prompts = PROMPTS[4 * me : 4 * me + 4]
whole = llama().create()
expected = np.asarray(jax.jit(llama().sample)(whole, PROMPTS))
make_copy = copy.CopyProgram.__call__
calls = []
copy.CopyProgram.__call__ = lambda *arguments: calls.append(1) or make_copy(*arguments)

for model_size in (4, 2):
    sizes = {"data": 4 // model_size, "model": model_size}
    planning.list_reading_meshes = lambda current, sizes=sizes: [sizes]
    for weights in (shard(whole, mesh), whole):
        for prompts in (PROMPTS, own_prompts):
            step = jdml.jit(llama().sample)
            np.testing.assert_array_equal(to_host(step(weights, prompts)), expected)
            assert step.mesh.shape["model"] == model_size

        # A step on the weights' mesh pairs the sampled tokens with each process's own rewards.
        weigh = jdml.jit(
            lambda w, tokens, rewards: (w["head"][0, tokens].sum(1) * rewards).sum(),
            sample_dims={"tokens": 0, "rewards": 0},
        )
        rewards = np.arange(8, dtype=np.float32)
        total = weigh(weights, step(weights, own_prompts), rewards[4 * me : 4 * me + 4])
        np.testing.assert_allclose(total, whole["head"][0, expected].sum(1) @ rewards, rtol=1e-5)

        # Each process starts with the cache of its own prompts.
        decode = jdml.jit(LLAMA.next_token, donate_argnums=2)
        token, cache = decode(weights, own_prompts, LLAMA.empty_cache(4, LENGTH + NEW), 0)
        for number in range(NEW):
            np.testing.assert_array_equal(to_host(token)[:, 0], expected[:, number])
            if number == 1:
                calls.clear()
            token, cache = decode(weights, token, cache, LENGTH + number)
        assert not calls

    sampler = nnx_decoder()
    model, reference = shard(sampler.create(), mesh), sampler.create()
    step = jdml.jit(sampler.sample)
    for _ in range(2):
        tokens = to_host(step(model, own_prompts))
        np.testing.assert_array_equal(tokens, sampler.sample(reference, PROMPTS))
    assert model.rngs.sampling.count[...].sharding.mesh == mesh
