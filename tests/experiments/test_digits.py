"""The digits data set that several experiments use, and the message if scikit-learn is missing."""

import sys
from itertools import islice

import jax
import numpy as np
import pytest

from experiments.digits import divide, read_digits
from jdml.sharding import make_mesh


@pytest.mark.slow
def test_test_images_are_no_ones_and_workers_keep_to_their_own():
    images, labels = read_digits()
    assert images.shape == (1797, 8, 8, 1)
    assert images.max() == 16
    mesh = make_mesh({"data": 4}, devices=jax.devices()[:4])
    digits = divide(images, labels, 0.3, 0, mesh, batch=16, test_images=360)
    assert len(digits.test_images) == 360
    seen = [set() for _ in range(4)]
    counts = np.zeros((4, 10))
    for batch in islice(digits.batches, 60):
        for k, (x, y) in enumerate(
            zip(np.split(batch["inputs"], 4), np.split(batch["targets"], 4), strict=True)
        ):
            seen[k] |= {image.tobytes() for image in np.asarray(x)}
            counts[k] += np.asarray(y).sum(axis=0)
    assert sum(map(len, seen)) > 1000
    everyone = set().union(*seen)
    assert len(everyone) == sum(map(len, seen))  # no image belongs to two workers
    assert everyone.isdisjoint(image.tobytes() for image in digits.test_images)
    shares = counts / counts.sum(axis=1, keepdims=True)
    # some workers have more images of a digit than others
    assert shares.max(axis=0).mean() > 2 * shares.mean()


@pytest.mark.slow
def test_a_larger_batch_has_each_workers_images_of_several_batches():
    mesh = make_mesh({"data": 2}, devices=jax.devices()[:2])
    small, large = (
        divide(*read_digits(), 1.0, 0, mesh, batch=4, test_images=360, batch_factor=factor)
        for factor in (1, 3)
    )
    expected = np.asarray(small.batches.take(6)["inputs"]).reshape(2, 3, 2, 4, 64)
    found = np.asarray(large.batches.take(2)["inputs"]).reshape(2, 2, 3, 4, 64)
    np.testing.assert_array_equal(found, expected.swapaxes(1, 2))


def test_without_scikit_learn_it_says_what_to_install(monkeypatch):
    monkeypatch.setitem(sys.modules, "sklearn.datasets", None)
    with pytest.raises(SystemExit, match=r"pip install .*'scikit-learn>="):
        read_digits()
