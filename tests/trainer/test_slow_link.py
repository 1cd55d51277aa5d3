"""Only a method's exchange crosses ``data``; inside, a worker sends what it would send alone."""

import math

import pytest

from tests.support import slow_link
from tests.support.slow_link import assert_only_exchange, sent_by, trainer_of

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
