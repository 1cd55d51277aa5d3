"""Which options of XLA a step is compiled with."""

from types import SimpleNamespace

import jax
import numpy as np
import optax
import pytest
from jax._src import compiler
from rich.console import Console

import jdml
from jdml.compiler import xla_options as compiler_options
from jdml.compiler.planning.planned_step import get_compiler_options
from jdml.compiler.step_plan import MemoryPolicy
from jdml.sharding import ASYNCHRONOUS_ON_GPU, ASYNCHRONOUS_ON_TPU, make_mesh, overlap_options
from jdml.train import make_step

X = np.float32([1, 3])
SCHEDULER, *COMBINERS, MERGER = ASYNCHRONOUS_ON_GPU  # the compiler for CPUs knows these too


@pytest.fixture
def compiled(monkeypatch):
    """The options of each step that XLA compiles."""
    found, compile = [], compiler.compile_or_get_cached

    def noting(backend, module, options, *args, **keywords):
        if "@jit_step" in str(module):
            found.append(dict(options.env_option_overrides))
        return compile(backend, module, options, *args, **keywords)

    monkeypatch.setattr(compiler, "compile_or_get_cached", noting)
    compiler_options._warn_once.cache_clear()
    return found


def defaults_of(platform, monkeypatch, kind="TPU v5 lite"):
    device = SimpleNamespace(device_kind=kind)
    monkeypatch.setattr("jdml.sharding.programs.overlap.platform", lambda mesh: platform)
    monkeypatch.setattr("jdml.sharding.programs.overlap.first_device", lambda mesh: device)


def make(options):
    more = {"mesh": {"data": 2}, "console": Console(quiet=True), "compiler_options": options}
    return jdml.Trainer(np.float32(1), lambda w, x: (w * x).mean(), optax.sgd(0.1), X, **more)


def test_make_step_passes_what_the_compiler_takes_and_names_the_rest(compiled):
    options = {"xla no such": "true", SCHEDULER: "maybe", COMBINERS[0]: None, MERGER: 3}
    mesh = make_mesh({"data": 1}, devices=jax.devices()[:1])
    loss_fn = lambda w, x, key: ((w * x).mean(), {})  # noqa: E731
    init, step = make_step(loss_fn, optax.sgd(0.1), mesh, None, compiler_options=options)
    state = init(np.float32(1))
    with pytest.warns(UserWarning, match="so it is dropped") as caught:
        step.lower(state, X).compile()
    unknown, wrong = (str(x.message) for x in caught)
    assert unknown.endswith("dropped: No such compile option: 'xla no such'")
    assert f"{SCHEDULER}='maybe'" in wrong
    assert "not a valid bool" in wrong
    np.testing.assert_allclose(step(state, X)[0].params, 0.8)
    assert compiled == [{MERGER: 3}]


def test_none_removes_a_default_and_explain_lists_what_runs(compiled, monkeypatch):
    defaults_of("gpu", monkeypatch)
    trainer = make(
        dict.fromkeys([SCHEDULER, *COMBINERS, "xla_enable_async_all_reduce"]) | {MERGER: 3}
    )
    trainer.lower().compile()
    assert trainer.step(X)["loss"] == 2
    assert compiled == [{MERGER: 3}]
    assert f"XLA options: {MERGER}=3" in trainer.explain().setup


@pytest.mark.slow
def test_defaults_that_the_compiler_rejects_are_dropped(compiled, monkeypatch):
    defaults_of("tpu", monkeypatch)
    trainer = make(None)
    defaults = overlap_options(trainer.mesh)
    with pytest.warns(UserWarning, match="so it is dropped") as caught:
        assert trainer.step(X)["loss"] == 2
    assert (compiled, len(caught)) == ([{}], len(defaults))
    text = str(trainer.explain())
    assert "XLA options: none" in text
    assert all(f"rejects {name}=" in text for name in defaults)


def options_on(kind, monkeypatch, given=None):
    defaults_of("tpu", monkeypatch, kind)
    options = SimpleNamespace(compiler_options=given, precision=None)
    return get_compiler_options(options, make_mesh({"data": -1}), MemoryPolicy(), [])


@pytest.mark.parametrize("kind", ["TPU v4", "TPU v5", "TPU v5 lite", "TPU v6 lite", "TPU7x"])
def test_no_tpu_gets_flags_that_are_reported_as_broken(kind, monkeypatch):
    options = options_on(kind, monkeypatch)
    enabled = [name for name, value in options.items() if value == "true"]
    assert enabled
    assert not any("all_reduce" in name for name in enabled)
    assert any("fusion" in name for name in enabled) == (kind == "TPU v5 lite")
    jdml.jit(compiler_options=dict.fromkeys(options))  # None may remove each of them.


@pytest.mark.parametrize("kind", ["TPU v3", "TPU9"])
def test_a_tpu_without_a_recipe_gets_no_flags(kind, monkeypatch):
    assert options_on(kind, monkeypatch) == {}


def test_none_is_accepted_for_the_former_defaults_of_tpus():
    fusion = "xla_tpu_enable_async_collective_fusion"
    names = [fusion + end for end in ("", "_fuse_all_gather", "_multiple_steps")]
    names += ["xla_enable_async_all_gather", "xla_tpu_overlap_compute_collective_tc"]
    jdml.jit(compiler_options=dict.fromkeys([*names, *ASYNCHRONOUS_ON_TPU]))


def test_the_users_tpu_flags_win(monkeypatch):
    name = "xla_tpu_enable_async_collective_fusion"
    assert options_on("TPU v5", monkeypatch)[name] == "false"
    assert options_on("TPU v5", monkeypatch, {name: "true"})[name] == "true"
    monkeypatch.setenv("LIBTPU_INIT_ARGS", f"--xla_other=1 --{name}=true")
    assert name not in options_on("TPU v5", monkeypatch)


@pytest.mark.parametrize("platform", ["gpu", "tpu"])
def test_one_device_has_nothing_to_overlap(platform, monkeypatch):
    defaults_of(platform, monkeypatch)
    assert overlap_options(jax.sharding.Mesh(jax.devices()[:2], "data"))
    assert overlap_options(jax.sharding.Mesh(jax.devices()[:1], "data")) == {}


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"xla_enable_async_allreduce": None}, "never sets.* xla_enable_async_all_reduce"),
        ("--xla_dump_to=dumps", "expected a dict"),
        ({"xla_disable_hlo_passes": ["cse"]}, "expected a dict"),
    ],
)
def test_what_the_compiler_would_never_see_is_refused(options, words):
    with pytest.raises(ValueError, match=words):
        make(options)
