"""Large metrics reach the log as means over steps."""

import numpy as np

from jdml.train.monitor.array_means import ArrayMeans


def test_each_shape_has_a_mean_without_the_skipped_steps():
    lines = []
    means = ArrayMeans(lines.append)
    for step, (loss, size) in enumerate([(1, 2000), (np.nan, 2000), (2, 1500), (4, 2000)], 1):
        small = means.add(step, {"loss": np.float32(loss), "x": np.full(size, loss)})
        assert small.keys() == {"loss"}
    assert means.take() == {"x": [2.5] * 2000, "x[1500]": [2] * 1500}
    assert (means.take(), len(lines)) == ({}, 1)
