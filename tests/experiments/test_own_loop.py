"""The page shows the true diff of two scripts, and both scripts give the same losses."""

import collections
import difflib
import os
import re

import numpy as np
import pytest

from tests.experiments.running import ROOT, assert_reported, read_rows, run_experiment
from tests.support.compiling import child_environment


def test_the_page_shows_the_whole_diff_of_the_scripts():
    names = "plain.py", "sharded.py"
    scripts = [(ROOT / "experiments/own_loop" / x).read_text("utf-8").splitlines() for x in names]
    lines = [x.rstrip() for x in difflib.unified_diff(*scripts, *names, n=2, lineterm="")]
    page = (ROOT / "experiments/own_loop/README.md").read_text("utf-8")
    assert re.findall(r"```diff\n(.*?)\n```", page, re.DOTALL) == ["\n".join(lines)]
    assert sum(line.startswith("+") for line in lines[2:]) == 13  # as the page says


@pytest.mark.slow
@pytest.mark.never_sampled
def test_killed_and_resumed_on_another_mesh_it_gives_the_plain_losses(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "environ", child_environment())
    run_experiment("own_loop", "--steps 31 --kill-after 21", tmp_path)
    losses, held = collections.defaultdict(dict), {}
    for row in read_rows(tmp_path / "metrics.jsonl"):
        losses[row["start"]][row["step"]] = row["loss"]
        held[row["start"]] = row["bytes_per_device"]
    plain, killed, resumed = losses.values()
    assert 21 <= max(killed) < 31
    assert min(resumed) in (11, 21)  # the checkpoint of step 20 may have been incomplete
    assert max(resumed) == 31
    for found in (killed, resumed):
        # The meshes add in other orders; a lost moment or random stream changes the third digit.
        np.testing.assert_allclose(list(found.values()), [plain[x] for x in found], rtol=1e-5)
    whole, of_eight, of_two = held.values()
    assert of_eight < whole / 7  # more than either axis gives alone
    assert of_two < whole / 1.9
    assert_reported(tmp_path, losses, "losses")
