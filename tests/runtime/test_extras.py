"""The install command in messages about a missing package."""

import importlib.util
import shlex
import sys
from pathlib import Path

import pytest

from jdml.runtime import extras
from jdml.runtime.extras import install_command, require


@pytest.fixture
def installed(monkeypatch):
    versions = {"jdml": "0.1.0", "jax": "0.12.1", "jinja2": "3.1.6"}
    monkeypatch.setattr(extras, "installed_version", versions.get)
    monkeypatch.setattr(importlib.util, "find_spec", lambda name: versions.get(name))
    return versions


def test_the_missing_packages_are_named_with_their_bounds(installed):
    words = shlex.split(install_command("experiments"))
    assert {"transformers<6,>=5.27", "grain<0.3,>=0.2.19", "scikit-learn>=1.5"} <= set(words)
    assert not [word for word in words if word.startswith(("jdml", "jinja2"))]


def test_the_command_is_for_this_python_and_this_jax(installed):
    uv = ["uv", "pip", "install", "--python", sys.executable]
    assert shlex.split(install_command("tpu")) == [*uv, "jax[tpu]==0.12.1"]
    installed["pip"] = "25.0"
    pip = [sys.executable, "-m", "pip", "install"]
    assert shlex.split(install_command("tpu")) == [*pip, "jax[tpu]==0.12.1"]


def test_a_package_that_is_there_may_be_too_old(installed):
    installed["scikit-learn"] = "1.0"
    assert install_command("estimators").endswith(" 'scikit-learn>=1.6'")


def test_a_clone_that_is_not_installed_names_its_extras(installed):
    del installed["jdml"]
    assert install_command("ray", "s3").endswith(" 'path/to/jdml[ray,s3]'")


def test_several_missing_packages_get_one_line(installed):
    require("training", ["jax"], "text")
    with pytest.raises(ImportError, match=r"^text needs grain, gguf: .*'gguf>=.*'grain<"):
        require("text", ["jax", "grain", "gguf"], "pretrained", "text")


def test_no_message_names_jdml_as_if_it_were_on_pypi():
    root = Path(__file__).parents[2]
    files = [
        file for top in ("jdml", "experiments", "benchmarks") for file in (root / top).rglob("*.py")
    ]
    forms = ("install jdml", "install 'jdml", 'install "jdml')
    assert not [file for file in files if any(x in file.read_text("utf-8") for x in forms)]
