"""Runs with checkpoints in buckets, using emulators in a network without other hosts."""

import importlib.util
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

PROGRAM = Path(__file__).with_name("bucket_program.py")
PACKAGES = ("gcp_storage_emulator", "moto", "flask", "s3fs")

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(
        not all(map(importlib.util.find_spec, PACKAGES)),
        reason="needs the extras s3 and emulators",
    ),
    pytest.mark.skipif(
        sys.platform != "linux" or os.geteuid() != 0 or not shutil.which("unshare"),
        reason="needs a network namespace, which takes root on Linux",
    ),
]


def run(scheme: str, name: str) -> str:
    done = subprocess.run(
        [sys.executable, str(PROGRAM), scheme, name],
        capture_output=True,
        text=True,
        timeout=300,
        check=False,
        env=os.environ | {"JAX_PLATFORMS": "cpu"},
    )
    assert done.returncode == 0, done.stderr[-3000:]
    return done.stderr


@pytest.mark.parametrize("name", ["checkpoints", "other_files", "one_run"])
@pytest.mark.parametrize("scheme", ["gs", "s3"])
def test_a_run_in_a_bucket(scheme, name):
    run(scheme, name)


def test_data_in_a_bucket():
    run("s3", "data")


def test_a_bucket_in_another_region():
    run("s3", "region")


def test_the_emulated_bucket_keeps_conditions():
    run("gs", "conditions")


@pytest.mark.parametrize(
    ("scheme", "name", "said"),
    [
        ("gs", "no_bucket", "--out gs://missing/no_bucket: there is no bucket gs://missing, or"),
        ("s3", "no_bucket", "--out s3://missing/no_bucket: there is no bucket s3://missing, or"),
        ("s3", "no_account", "--out s3://bucket/no_account: no credentials were found; log in"),
    ],
)
def test_what_cannot_be_written_is_refused_by_the_options(scheme, name, said):
    (line,) = run(scheme, name).splitlines()
    assert line.startswith(said)
