"""However the work is divided, a step computes what one device computes on the whole batch.

Each seed draws a decoder, a batch and a division (``draws.py``). Loss, gradient and validation loss
must equal one device's, and every trained leaf must have a gradient; or the combination must be
refused, by the names of its parts. ``SEEDS=200:300`` adds further seeds; those from 10000 on draw
the parts of published families too. Some with several workers run under both mappings.
"""

import dataclasses
import os
import re

import jax
import numpy as np
import pytest
from flax import nnx

from jdml.sharding import no_mesh
from jdml.sharding.paths import leaves_with_paths
from tests.one_device.divisions import as_given, divided, loss_of, model_of, refusals
from tests.one_device.draws import draw_batch, draw_case

# Gemma 3 in int8, Qwen3.5 and Gemma 4 in pipelines, with FSDP and tensor parallelism.
SEEDS = [12222, 17426, 13439]
SEEDS += [10014, 10027]  # OLMo 3 and Phi in NF4 and pipelines
SEEDS += [10067, 10079]  # the mixtures of Gemma 4 and Qwen3.5, with sharded experts
SEEDS += [100207]  # fewer key heads than devices, with FSDP in a pipeline
# A greedy set cover: these add most pairs of features that the seeds above lack.
SEEDS += [1978, 2944, 3467, 4044, 6049, 6752]
SEEDS += [4, 123]  # in_backward, with FSDP and adapters, and with a sharded sequence
REFUSED = [45, 1414, 10085]  # these compare nothing, so they are not core cases
SEEDS += REFUSED
if "SEEDS" in os.environ:
    SEEDS = sorted({*SEEDS, *range(*map(int, os.environ["SEEDS"].split(":")))})


def on_one_device(case, batch):
    """Loss and gradient of the whole batch, with the plainest settings of the same model.

    The third result has gradients after the last bit of each trained weight has changed at random.
    They show how far this model amplifies rounding; a single one may understate that.
    """
    plain = {"attention": "full", "seq_order": "contiguous", "remat": "none", "unroll": False}
    graphdef, params = model_of(case, **plain)
    loss_fn, params = loss_of(graphdef), nnx.to_pure_dict(params)
    paths, leaves = zip(*leaves_with_paths(params), strict=True)

    def of_trained(trained):
        whole = [trained.get(path, x) for path, x in zip(paths, leaves, strict=True)]
        return loss_fn(jax.tree.unflatten(jax.tree.structure(params), whole), batch, None)[0]

    trained = {path: x for path, x in leaves_with_paths(params) if not is_frozen(case, path)}
    trained, draws = jax.device_get(trained), np.random.default_rng(0)

    def nudge(x):
        return np.nextafter(x, x * draws.choice(np.float32([0, 2]), x.shape))

    with no_mesh():
        with_gradient = jax.jit(jax.value_and_grad(of_trained))
        nudged = [with_gradient(jax.tree.map(nudge, trained))[1] for _ in range(4)]
        return jax.device_get((*with_gradient(trained), nudged))


def is_frozen(case, path):
    return bool(case.frozen and re.search(case.frozen, path))


@pytest.mark.slow
@pytest.mark.parametrize(
    "seed", [x if x in REFUSED else pytest.param(x, marks=pytest.mark.core) for x in SEEDS]
)
def test_equals_one_device_or_is_refused_by_name(seed):
    check_case(draw_case(seed))


def has_two_mappings(seed):
    division = draw_case(seed).division
    return division.has("data") and not (division.has("stage") or division.in_backward)


LARGEST = {10067, 3467, 6049}  # these run under one mapping only


@pytest.mark.slow
@pytest.mark.parametrize("seed", [x for x in SEEDS if has_two_mappings(x) and x not in LARGEST])
def test_the_other_mapping_equals_one_device_too(seed):
    case = draw_case(seed)
    default = "vmap" if len(case.division.sizes) > 1 else "shard_map"
    other = "shard_map" if (case.division.mapping or default) == "vmap" else "vmap"
    check_case(
        dataclasses.replace(case, division=dataclasses.replace(case.division, mapping=other))
    )


def check_case(case):
    print(case)
    batch = draw_batch(case)
    try:
        loss, gradient, val_loss = divided(case, as_given(case, batch))
    except ValueError as error:
        if any(re.search(pattern, str(error)) for pattern in refusals(case)):
            return
        raise
    wanted_loss, wanted, nudged = on_one_device(case, batch)
    # int8 moves a device's gradient, which may exceed the sum, by 1/254 of the largest in a block.
    error = 1e-2 if case.division.fsdp_codec == "int8" else 1e-4
    np.testing.assert_allclose([loss, val_loss], wanted_loss, rtol=1e-5)
    assert gradient.keys() >= wanted.keys()
    for path, found in gradient.items():
        if is_frozen(case, path):
            assert not np.any(found), path
            continue
        # Parameters near 1 round a gradient to 6e-8; sums in another order differ by more.
        size = np.abs(wanted[path]).max()
        # Every operation rounds, so some norms amplify that to a multiple of the weights' last bit.
        rounding = 2e-7 + 3 * max(np.abs(x[path] - wanted[path]).max() for x in nudged)
        np.testing.assert_allclose(found, wanted[path], atol=rounding + error * size, err_msg=path)
        # The softmax does not depend on a bias of the keys, unless rotary positions turn it.
        # The factor of a block's output is a constant.
        assert size > 1e-6 or path.endswith(("key/bias", "output/scale")), f"{path} has no gradient"
