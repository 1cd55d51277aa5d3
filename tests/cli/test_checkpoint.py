"""``jdml checkpoint`` with two small steps."""

import shutil

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

from jdml import __version__
from jdml.cli.checkpoint import Command, List, main
from jdml.recipes.options import parse
from jdml.sharding import make_mesh
from jdml.train import Checkpointer


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("run")
    with Checkpointer(folder / "checkpoints", {"lr": 0.1}) as checkpointer:
        for step in (1, 2):
            params = {"a": jnp.full((2, 3), step, jnp.bfloat16), "b": jnp.ones(3)}
            state = {"params": params, "key": jax.random.key(0)}
            checkpointer.save(step, state, {"at": step}, wait=True)
    return folder


def said(capsys, line, status=None):
    command = parse(Command, line.split())
    if status is None:
        main(command)
    else:
        with pytest.raises(SystemExit) as leaving:
            main(command)
        assert leaving.value.code == status
    return capsys.readouterr().out.splitlines()


def test_what_it_says(capsys, folder, tmp_path):
    assert said(capsys, f"list {folder}") == ["1: 3 arrays, 32 B", "2: 3 arrays, 32 B"]
    shown = said(capsys, f"show {folder} --step 1 --only params/*")
    assert shown == [
        f"step 1, saved with jdml {__version__} and jax {jax.__version__}",
        "config.lr: 0.1",
        "data.at: 1",
        "params/a  bfloat16[2, 3]",
        "params/b  float32[3]",
    ]
    assert said(capsys, f"diff {folder} {folder}", 0) == ["the same, bit for bit"]
    differing = said(capsys, f"diff {folder} {folder} --other-step 1", 1)
    assert differing == ["leaf 'params/a': different values"]
    assert said(capsys, f"export {folder} {tmp_path}/x.npz")[0].startswith("2 arrays written")
    with np.load(tmp_path / "x.npz") as exported:
        assert sorted(exported) == ["params/a", "params/b"]
        np.testing.assert_array_equal(exported["params/a"], np.full((2, 3), 2.0, np.float32))


def test_damage_has_a_status(capsys, folder, tmp_path):
    folder = shutil.copytree(folder, tmp_path / "run")
    assert len(said(capsys, f"verify {folder}", 0)) == 2
    files = (f for f in (folder / "checkpoints/2/state").rglob("*") if f.is_file())
    file = max(files, key=lambda f: f.stat().st_size)
    file.write_bytes(bytes(file.stat().st_size))
    whole, damaged = said(capsys, f"verify {folder}", 1)
    assert whole == "1: every array matches what was saved"
    assert damaged.startswith("2: no checkpoint could be restored")


def test_a_failed_export_keeps_the_earlier_file(capsys, folder, tmp_path, monkeypatch):
    def fail(file, header):
        file.write(b"half")
        raise OSError("the disk is full")

    (tmp_path / "x.npz").write_text("earlier")
    monkeypatch.setattr(np.lib.format, "write_array_header_1_0", fail)
    with pytest.raises(OSError, match="the disk is full"):
        said(capsys, f"export {folder} {tmp_path}/x.npz")
    assert [file.read_text() for file in tmp_path.iterdir()] == ["earlier"]


def test_an_export_of_the_workers_own_models_names_their_mean(capsys, tmp_path):
    rows = NamedSharding(make_mesh({"data": 4, "model": 2}), P("data"))
    params = jax.device_put({"own": np.ones((4, 3), "f"), "once": np.ones((8, 3), "f")}, rows)
    with Checkpointer(tmp_path / "run") as checkpointer:
        checkpointer.save(1, {"params": params})
    main(parse(Command, f"export {tmp_path}/run {tmp_path}/x.npz".split()))
    (line,) = capsys.readouterr().err.splitlines()
    assert line.startswith("Dim 0 of 1 of them, such as 'params/own' [4, 3]")
    assert "axis data" in line
    assert "jdml.load gives the trained model" in line
    main(parse(Command, f"export {tmp_path}/run {tmp_path}/x.npz --only params/once".split()))
    assert not capsys.readouterr().err


def test_the_run_in_a_subfolder_is_found(tmp_path):
    (tmp_path / "int8/checkpoints").mkdir(parents=True)
    (tmp_path / "config.yaml").touch()
    with pytest.raises(FileNotFoundError, match="holds no checkpoint"):  # not: holds other files
        main(List(tmp_path))
    (tmp_path / "exact/checkpoints").mkdir(parents=True)
    with pytest.raises(ValueError, match=r"several runs: .*exact, .*int8; give one"):
        main(List(tmp_path))
