"""The two methods of ``benchmarks.admm_quality`` get the same task."""

import numpy as np
import pytest

from benchmarks.admm_quality.__main__ import CASES, Options, draw_rows, final_loss, first_weights
from benchmarks.admm_quality.models import MODELS


@pytest.mark.slow
def test_both_methods_agree_in_the_first_round_which_has_no_penalty():
    options, model, random = Options(steps=20, period=20), MODELS["MLP"], np.random.default_rng(0)
    images, labels = np.float32(random.normal(size=(40, 14, 14))), np.arange(40) % 10
    rows = draw_rows(options, labels, 2, CASES["unlike data"], 0)
    assert labels[rows[0]].max() < labels[rows[1]].min()
    first = first_weights(model, 0, images)
    arguments = ((images, labels), (images, labels)), rows, True, first
    local, admm = (final_loss(options, model, "SGD", x, *arguments) for x in (False, True))
    assert local < np.log(10)
    np.testing.assert_allclose(admm, local, rtol=1e-5)  # the means are rounded differently
