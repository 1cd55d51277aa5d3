"""The notebooks run from their first cell to their last, with tiny models."""

import os
import re
import sysconfig
from pathlib import Path

import pytest

from tests.support.compiling import assert_no_full_rematerialization, child_environment
from tests.support.pretrained_folder import write_model

ROOT = Path(__file__).resolve().parent.parent


def read(name):
    import nbformat

    return nbformat.read(ROOT / f"notebooks/{name}.ipynb", as_version=4)


def cell_with(text, notebook):
    (cell,) = (x for x in notebook.cells if x.cell_type == "code" and text in x.source)
    return cell


def execute(notebook, parameters, tmp_path):
    import nbclient

    cell_with("JDML = ", notebook).source += f"\nJDML = {str(ROOT)!r}\n{parameters}"
    for cell in notebook.cells:  # a command that fails does not stop a notebook
        cell.source += "\nassert _exit_code == 0" * (cell.source[0] == "!" or "%pip" in cell.source)
    variables = {
        "PATH": f"{sysconfig.get_path('scripts')}{os.pathsep}{os.environ['PATH']}",
        "IPYTHONDIR": str(tmp_path / "ipython"),
        # pip builds jdml's metadata and resolves it against this environment, but changes nothing.
        **{"PIP_DRY_RUN": "1", "PIP_NO_INDEX": "1", "PIP_NO_BUILD_ISOLATION": "0"},
        **{"PIP_CONSTRAINT": "", "PIP_BUILD_CONSTRAINT": ""},
    }
    client = nbclient.NotebookClient(notebook, timeout=None, startup_timeout=600)
    client.execute(cwd=tmp_path, env=child_environment() | variables)
    for cell in notebook.cells:
        for output in cell.get("outputs", ()):
            assert_no_full_rematerialization(output.get("text", ""))


@pytest.mark.slow
@pytest.mark.never_sampled
def test_plain_flax_jit_and_the_trainer_report_the_same_losses(tmp_path):
    notebook = read("trainer")
    install, tested = cell_with("%pip", notebook), cell_with("%pip", read("finetune"))
    assert install.source == tested.source.replace("[pretrained,text]", "")
    install.source = install.source.partition("%pip")[0]  # the other notebook's test runs pip
    notebook.cells[-1].source += "\nassert 'jax' not in sys.modules"
    execute(notebook, "CHECK_OPTIONS = '--only causal'", tmp_path)
    report = (tmp_path / "report.md").read_text("utf-8")
    assert report.count(": ok**") == 5, report
    for part in ("mesh data=2", "equal those of one device", "1 ok"):
        assert part in report
    assert "\x1b" not in report
    assert "samples/s" not in report
    plain, *others = map(float, re.findall(r"at first, (\S+)", report))
    assert others == pytest.approx([plain, plain], abs=2e-3)  # the last printed digit
    plain, *others = map(float, re.findall(r"last loss (.*)", report))
    assert others == pytest.approx([plain, plain], abs=2e-4)


@pytest.mark.slow
def test_the_report_names_a_failure_without_its_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("FORCE_COLOR", raising=False)  # the notebook removes it
    notebook, names = read("trainer"), {"JDML": "."}
    exec(cell_with("%pip", notebook).source.partition("%pip")[0], names)
    exec(cell_with("def run(", notebook).source, names)
    names["run"]("Time of a step", "-c", f"open({str(tmp_path / 'secret')!r})")
    exec(notebook.cells[-1].source, names)
    report = Path("report.md").read_text("utf-8")
    for part in ("step: FAILED", "FileNotFoundError", "check: not run"):
        assert part in report
    assert "secret" not in report


@pytest.mark.slow
@pytest.mark.never_sampled
def test_fine_tuning_leads_to_a_model(tmp_path):
    write_model(tmp_path / "tiny", num_layers=1)
    notebook = read("finetune")
    parameters = "MODEL, TRAINING_OPTIONS = 'tiny', '--steps 6 --simulate 1 --samples 0'"
    execute(notebook, parameters, tmp_path)
    outputs = [output for cell in notebook.cells for output in cell.get("outputs", ())]
    assert any("image/png" in output.get("data", ()) for output in outputs)
    assert (tmp_path / "runs/dates/model/model.safetensors").exists()
