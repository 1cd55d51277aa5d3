"""The folder of compiled programs stays small, and several processes use it together or not."""

import os
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from jdml.runtime import compilation_cache
from tests.runtime.coordinator import Store
from tests.support.waiting import PATIENCE, wait_until


def test_empty_files_and_those_read_longest_ago_are_removed(tmp_path, monkeypatch):
    monkeypatch.setattr(compilation_cache, "MAX_BYTES", 500_000)
    for read, (name, size) in enumerate({"a": 1, "b": 200_000, "c": 0, "d": 200_000}.items()):
        (tmp_path / name).write_bytes(bytes(size))
        os.utime(tmp_path / name, (read, 9 - read))
    assert compilation_cache.prepare(tmp_path)
    assert sorted(os.listdir(tmp_path)) == ["b", "d"]


class Coordinator(Store):
    def blocking_key_value_get(self, key, milliseconds):
        wait_until(lambda: key in self.entries)
        return self.entries[key]


@pytest.mark.parametrize(
    ("homes", "used", "expected"),
    [("aa", "aa", [True, True]), ("ab", "ab", [False, False]), ("ab", "cc", [True, True])],
)
def test_the_default_folder_must_be_shared(tmp_path, monkeypatch, homes, used, expected):
    here, client = threading.local(), Coordinator(2)
    monkeypatch.setattr(compilation_cache, "default_folder", lambda: str(tmp_path / here.home))

    def process(number):
        here.home, folder = homes[number], tmp_path / used[number]
        folder.mkdir(exist_ok=True)
        return compilation_cache.is_usable(client, number, str(folder), PATIENCE)

    with ThreadPoolExecutor(2) as pool:
        assert list(pool.map(process, range(2))) == expected
    assert not list(tmp_path.glob("*/.seen*"))


XLA_CACHES = "JAX_PERSISTENT_CACHE_ENABLE_XLA_CACHES"
AUTOTUNERS_FOLDER = """
from jax._src import compiler
options = compiler.get_compile_options(num_replicas=1, num_partitions=1).executable_build_options
print(repr(options.debug_options.xla_gpu_per_fusion_autotune_cache_dir))
"""
TRAINER = """
import jdml, jax, numpy as np, optax
jax._src.compilation_cache.get_file_cache = lambda path: None  # no bucket is opened
jax.config.update("jax_compilation_cache_dir", "gs://b/c")
jdml.Trainer(np.float32(0), lambda w, x: (w * x).mean(), optax.sgd(0.1), np.ones(8), mesh={})
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("program", "folder"),
    [("import jdml.cli.main", "gs://b/c"), ("import jax, jdml", "s3://b/c"), (TRAINER, "c")],
    ids=["command", "script", "trainer"],
)
def test_xlas_autotuner_gets_no_folder_in_a_bucket(program, folder, tmp_path, monkeypatch):
    monkeypatch.setenv("JAX_COMPILATION_CACHE_DIR", folder)
    monkeypatch.delenv(XLA_CACHES, raising=False)
    command = [sys.executable, "-c", program + AUTOTUNERS_FOLDER]
    assert subprocess.check_output(command, cwd=tmp_path, text=True).splitlines()[-1] == "''"


@pytest.mark.parametrize(("folder", "given"), [("c", None), ("gs://b/c", "all")])
def test_xlas_caches_stay_on_a_disk_or_as_the_user_has_set_them(folder, given, monkeypatch):
    variables = {"JAX_COMPILATION_CACHE_DIR": folder} | ({XLA_CACHES: given} if given else {})
    with monkeypatch.context() as patch:
        patch.setattr(os, "environ", variables)
        patch.delitem(sys.modules, "jax")
        compilation_cache.keep_bucket_from_xla()
    assert variables.get(XLA_CACHES) == given
