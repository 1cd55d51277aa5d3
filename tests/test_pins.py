"""The ranges of JAX, Flax, Optax and Orbax end at the newest releases that are tested."""

import tomllib

from constraints.update import (
    BOUNDED,
    FOLDER,
    HOOKS,
    PROJECT,
    newest,
    with_bounds,
    with_pinned_ruff,
)

TEXT = PROJECT.read_text(encoding="utf-8")


def test_the_upper_bounds_are_the_newest_pins():
    bounds = newest(file.read_text(encoding="utf-8") for file in FOLDER.glob("python-*.txt"))
    assert with_bounds(TEXT, bounds) == TEXT


def test_pre_commit_has_the_ruff_of_make():
    hooks = HOOKS.read_text(encoding="utf-8")
    assert "ruff==0.1]" in with_pinned_ruff(hooks, "ruff==0.1")
    for file in FOLDER.glob("python-*.txt"):
        assert with_pinned_ruff(hooks, file.read_text(encoding="utf-8")) == hooks


def test_versions_are_compared_as_numbers():
    pins = ["\n".join(f"{name}=={x}" for name in BOUNDED) for x in ("0.12.8", "0.12.12")]
    assert newest(pins) == dict.fromkeys(BOUNDED, "0.12.12")


def test_pins_are_resolved_without_the_bounds():
    project = tomllib.loads(with_bounds(TEXT, {}))["project"]
    extras = [x for extra in project["optional-dependencies"].values() for x in extra]
    assert not [x for x in project["dependencies"] + extras if x.startswith(BOUNDED) and "<" in x]
