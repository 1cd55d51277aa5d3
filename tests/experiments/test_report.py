"""The common report shows the results of all experiments, and marks those that failed."""

import importlib
import subprocess
import sys
from pathlib import Path

import pytest

from experiments import report
from jdml.recipes.options import parse

FOLDER = Path(report.__file__).parent


def test_page_holds_results_and_failures(tmp_path):
    picture = tmp_path / "curve.png"
    picture.write_bytes(b"png")
    done = report.Result("gossip", "python a.py", 3.0, 0, "a  1/2  b\nloss < 1", [picture])
    failed = report.Result("admm", "python b.py", 1.0, 2, "first\n" * 50 + "--rho must be", [])
    page = report.page_of([done, failed])
    assert "data:image/png;base64,cG5n" in page
    assert "loss &lt; 1" in page
    assert "1/2" not in page
    assert "spectral gap" in page  # the finding of the experiment
    assert "Xiao" not in page  # and not the claim, which the finding refutes in part
    assert "failed with status 2 after 1 s" in page
    assert "--rho must be" in page


def test_a_failure_is_the_exit_status(tmp_path, monkeypatch):
    monkeypatch.setitem(report.SHORT, "gossip", "--no-such-option")
    monkeypatch.setattr(report, "ROOT", tmp_path)
    (tmp_path / "experiments/gossip").mkdir(parents=True)
    (tmp_path / "experiments/gossip/README.md").write_text("**Finding.** None.\n\n")
    (tmp_path / "experiments/gossip/run.py").write_text("raise SystemExit(3)")
    with pytest.raises(SystemExit, match="1"):
        report.main(report.Config(out=tmp_path / "out", only=("gossip",)))
    assert "failed with status 3" in (tmp_path / "out/index.html").read_text("utf-8")


def test_short_forms_are_options_of_their_experiments():
    assert set(report.SHORT) == {path.parent.name for path in FOLDER.glob("*/run.py")}
    for name, arguments in report.SHORT.items():
        parse(importlib.import_module(f"experiments.{name}.config").Config, arguments.split())
        assert report.finding_of(name)


@pytest.mark.slow
def test_experiments_can_choose_their_devices_after_their_imports():
    """Their tests run them in a process whose devices exist, and would not notice."""
    lines = [f"import experiments.{name}.run" for name in report.SHORT]
    lines += ["import jax", "jax.config.update('jax_num_cpu_devices', 3)"]
    subprocess.run([sys.executable, "-c", "\n".join(lines)], cwd=FOLDER.parent, check=True)


def test_earlier_pictures_are_neither_removed_nor_shown(tmp_path, monkeypatch):
    monkeypatch.setattr(report, "ROOT", tmp_path)
    (tmp_path / "experiments/gossip").mkdir(parents=True)
    (tmp_path / "experiments/gossip/run.py").write_text("open('new.png', 'w')")
    (tmp_path / "mine.png").write_text("precious")
    assert report.run_one("gossip", tmp_path).pictures == [tmp_path / "new.png"]
    assert (tmp_path / "mine.png").read_text() == "precious"
