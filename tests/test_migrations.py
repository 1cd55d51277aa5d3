"""Only ``jdml/migrations`` knows of earlier releases. ``tests/released`` has their samples."""

import re
from pathlib import Path

import numpy as np

from jdml.migrations.checkpoints import migrate_trainer_state, migrate_tree
from jdml.train.running.loaders import make_resumable

LIBRARY = Path(__file__).resolve().parent.parent / "jdml"

_NAMES_A_RELEASE = re.compile(
    r"\b(jdml|release|version) 0\.\d"
    r"|\b(earlier|older|old|first|previous) (releases?|pickles)\b"
    r"|\b(earlier|older|old|previous) (jdml )?versions (of jdml|saved|wrote|did not)"
    r"|jdml\.islands\.[12]|jdml\.loader\.1",
    re.IGNORECASE,
)


def test_no_other_module_names_a_release():
    found = []
    for file in sorted(LIBRARY.rglob("*.py")):
        if file.parent != LIBRARY / "migrations":
            text = re.sub(r"[\s#]+", " ", file.read_text("utf-8"))
            found += [
                f"{file.relative_to(LIBRARY)}: {x[0]}" for x in _NAMES_A_RELEASE.finditer(text)
            ]
    assert not found, "\n".join(found)


def test_a_loader_resumes_if_the_variation_of_its_sizes_is_unknown():
    batches = [np.full(2, number) for number in range(4)]
    loader = make_resumable(batches)
    next(loader)
    position = loader.state()
    position["processes"][0]["size_varies"] = None
    resumed = make_resumable(batches)
    resumed.restore(position)
    assert [next(resumed)[0], next(resumed)[0]] == [1, 2]


def test_only_a_run_that_could_not_have_an_adapter_gets_zeros_for_it():
    saved = {"params/out/lora/a": {}}
    new = ["params/mix/lora/a", "opt_state/0/mu/mix/lora/a"]
    paths = [*saved, *new, "opt_state/0/mu/out/lora/a"]
    assert list(migrate_tree({"leaves": saved, "jdml": "0.4.0"}, paths)["filled"]) == new
    assert not migrate_tree({"leaves": saved, "jdml": "0.5.0"}, paths)["filled"]

    # A later release has continued the run, with the adapter frozen.
    inputs = {"rules": 1, "frozen": {"params/mix/lora/a": 0}}
    record = migrate_trainer_state({"leaves": saved, "jdml": "0.10.0", "inputs": inputs}, paths)
    assert list(record["filled"]) == new
    assert not record["from_script"] + list(record["inputs"]["frozen"])
