"""A Flax that cannot be imported disables only what needs it."""

import importlib
import subprocess
import sys

import pytest

from jdml.runtime.broken_flax import FlaxImportError, explaining_flax_errors
from tests.support.compiling import child_environment

BROKEN = "import os\nos.a_name_that_jax_has_removed\n"
WITHOUT_FLAX = """
import importlib, jax, jdml, numpy as np, optax, pytest
from jdml.aggregate import consensus_admm, mean_gradients
from jdml.cli.main import main
from jdml.communicate.codecs import int8
from jdml.models.linear import LinearProblem, l2, squared

for name in ("aggregate", "communicate", "communicate.codecs", "estimators", "optimize"):
    package = importlib.import_module(f"jdml.{name}")
    for public_name in package.__all__:
        getattr(package, public_name)

mesh = jdml.make_mesh({"data": 2})
quantized = optax.chain(mean_gradients("data", int8()), optax.sgd(1.0))
for tx in (quantized, consensus_admm(optax.sgd(1.0), "data", rho=1.0)):
    def update(gradient):
        weights = {"w": 0 * gradient}
        return tx.update({"w": gradient}, tx.init(weights), weights)[0]["w"]
    mapped = jax.shard_map(update, mesh=mesh, in_specs=jax.P("data"), out_specs=jax.P("data"))
    assert (jax.jit(mapped)(np.ones(512, np.float32)) < 0).all()

x = np.eye(4, dtype=np.float32)
problem = LinearProblem(x, x[0], squared(), l2(0.1))
assert jdml.optimize.solve(problem, jdml.optimize.lbfgs()).converged

for line in ("jdml.jit", "jdml.Trainer", "from jdml.trainer import Trainer", "jdml.sharding.init"):
    with pytest.raises(ImportError, match="needs Flax"):
        exec(line)
with pytest.raises(SystemExit, match="^jdml train: .*needs Flax"):
    main(["train"])
"""


@pytest.mark.slow
@pytest.mark.never_sampled
def test_methods_and_solvers_run_and_the_entry_points_explain(tmp_path):
    (tmp_path / "flax.py").write_text(BROKEN)
    environment = child_environment() | {"JAX_NUM_CPU_DEVICES": "2"}
    program = f"import sys; sys.path.insert(0, {str(tmp_path)!r})\n{WITHOUT_FLAX}"
    done = subprocess.run(
        [sys.executable, "-c", program], env=environment, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stderr


def test_the_line_names_the_reason_and_the_versions(tmp_path, monkeypatch):
    (tmp_path / "next_nnx.py").write_text(BROKEN)
    monkeypatch.setattr("flax.__path__", [str(tmp_path)])
    with pytest.raises(FlaxImportError) as raised, explaining_flax_errors():
        importlib.import_module("flax.next_nnx")
    (line,) = str(raised.value).splitlines()
    for part in ("(jax 0.", "a_name_that_jax_has_removed", "install", "'jax<=", "'flax<="):
        assert part in line


def test_other_errors_are_kept():
    with pytest.raises(ModuleNotFoundError, match="flaxen"), explaining_flax_errors():
        importlib.import_module("flaxen")
