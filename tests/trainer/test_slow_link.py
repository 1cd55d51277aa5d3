"""Only a method's exchange crosses ``data``; inside, a worker sends what it would send alone."""

import math

import jax
import numpy as np
import pytest

from jdml.sharding import to_host
from tests.support import slow_link
from tests.support.slow_link import assert_only_exchange, mean_of, sent_by, trainer_of

WEIGHT_BYTES = 2 * 1024 * 128 * 4
INSIDE = {"fsdp": {"fsdp": 4}, "fsdp+model": {"fsdp": 2, "model": 2}}

CASES = [
    ("own losses", "labels", "fsdp", 2),
    ("admm", "scanned", "fsdp", 1),
    ("local steps", "shifted", "fsdp+model", 1),
    ("own losses", "overwritten", "fsdp", 1),
    ("one loss", "largest", "fsdp", 1),
    ("int8", "tied", "fsdp", 2),
    ("server", "scanned", "fsdp+model", 2),
]


def compiled_bytes(*arguments, **options):
    trainer = trainer_of(*arguments, **options)
    return sent_by(trainer.lower().compile(), trainer.mesh)


@pytest.mark.slow
@pytest.mark.parametrize(("method", "loss", "inside", "accumulate"), CASES)
def test_the_bytes_of_each_axis(method, loss, inside, accumulate):
    loss, sizes, options = getattr(slow_link, loss), INSIDE[inside], {"accumulate": accumulate}
    sent = compiled_bytes(loss, method, {"data": 2, **sizes}, 16 * accumulate, **options)
    assert_only_exchange(sent, method, WEIGHT_BYTES // math.prod(sizes.values()))
    alone = compiled_bytes(loss, "plain", sizes, 8 * accumulate, **options)
    assert sent.inside <= 1.02 * alone.inside  # labels and norms may travel in other ways


@pytest.mark.slow
def test_what_is_kept_inside_a_worker_has_one_devices_gradient():
    def loss(*arguments):
        parts = slow_link.shifted, slow_link.overwritten, slow_link.largest
        return sum(part(*arguments).mean() for part in parts)

    trainer = trainer_of(loss, "own losses", {"data": 2, **INSIDE["fsdp+model"]}, 16)
    x, y = np.random.default_rng(0).integers(1024, size=(2, 16, 8), dtype=np.int32)
    before, batch = to_host(trainer.model), {"x": x, "y": y}
    wanted = jax.jit(jax.grad(lambda weights: mean_of(loss, weights, batch)))(before)
    trainer.step(batch)
    for name, after in to_host(trainer.model).items():
        # Sums in another order, and the rounding of weights of up to 4.
        np.testing.assert_allclose(after, before[name] - 0.1 * wanted[name], atol=1e-6)
