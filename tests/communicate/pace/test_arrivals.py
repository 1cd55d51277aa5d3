"""Arrival times for asynchronous training (test_backup_workers has those of other methods)."""

import jax
import numpy as np
import pytest

from jdml.communicate.pace import by_worker, constant, log_normal

KEY = jax.random.key(0)


def test_each_worker_may_have_a_model_of_its_own():
    model = by_worker(constant(1.0), {2: constant(5.0), 0: log_normal(0.5)})
    times = np.asarray(model(KEY, 3, 4))
    np.testing.assert_array_equal(times[1:], [1, 5, 1])
    assert times[0] == log_normal(0.5)(KEY, 3, 4)[0]


def test_refuses_what_cannot_work():
    with pytest.raises(ValueError, match="but there are only"):
        by_worker(constant(), {2: constant()})(KEY, 0, 2)
