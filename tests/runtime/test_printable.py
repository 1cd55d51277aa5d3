"""Control characters become escapes, and all other text stays."""

import io

import numpy as np
import pytest
from rich.console import Console
from safetensors.numpy import save_file

import jdml
from jdml.runtime.console import PortableConsole, print_message
from jdml.runtime.printable import printable
from jdml.runtime.warn import warn
from jdml.train.monitor.progress import ProgressDisplay


def test_only_control_characters_are_escaped():
    assert printable("a\r\x1b[2K\x07\x7f\x9b\u202e\udc80") == r"a\r\x1b[2K\x07\x7f\x9b\u202e\udc80"
    text = "Löw\ttide\n潮 می\u200cرود 👩\u200d🔬 C:\\new"
    assert printable(text) == text


def test_the_names_of_metrics_and_tensors_are_escaped_in_any_console(tmp_path):
    name, console = "a\x1b[2Kb", Console(file=io.StringIO())
    with ProgressDisplay(console, name, 0, 1) as progress:
        progress.update({"step": 1, "loss": 1.0, name: 2.0, "bytes_sent": 0}, metrics=[name])
    print_message(console, name)
    PortableConsole(file=console.file).print(name, markup=False)
    with pytest.warns(jdml.WeightsWarning) as warned:
        warn(name, jdml.WeightsWarning)
    save_file({name: np.ones(1)}, tmp_path / "model.safetensors")
    with pytest.raises(ValueError, match="2Kb") as raised:
        jdml.load({"w": np.ones(2)}, tmp_path)
    shown = console.file.getvalue() + str(warned[0].message)
    assert shown.count(r"a\x1b[2Kb") == 5
    assert "\x1b" not in shown + str(raised.value)
