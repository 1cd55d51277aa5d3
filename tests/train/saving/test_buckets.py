"""Runs with checkpoints in buckets, using emulators in a network without other hosts."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.marks import with_emulators

PROGRAM = Path(__file__).with_name("bucket_program.py")

pytestmark = with_emulators


def run(*checks: str) -> str:
    """Runs several checks in one process, because starting it takes longer than most of them."""
    done = subprocess.run(
        [sys.executable, str(PROGRAM), *checks],
        capture_output=True,
        text=True,
        timeout=300,
        check=False,
        env=os.environ | {"JAX_PLATFORMS": "cpu"},
    )
    assert done.returncode == 0, done.stderr[-3000:]
    return done.stderr


@pytest.mark.parametrize(
    ("scheme", "more"),
    [("gs", ["conditions", "requests", "rewind"]), ("s3", ["data", "region", "plain_orbax"])],
)
def test_checkpoints_other_files_and_locks_in_a_bucket(scheme, more):
    names = *more, "checkpoints", "other_files", "folder_objects", "one_run"
    run(*(f"{scheme}:{name}" for name in names))


@pytest.mark.parametrize("name", ["profile", "prefix_policy"])
def test_the_settings_of_an_s3_account_are_followed(name):
    run(f"s3:{name}")


def test_a_missing_bucket_is_refused_by_the_options():
    lines = run("gs:no_bucket", "s3:no_bucket").splitlines()
    for scheme, line in zip(("gs", "s3"), lines, strict=True):
        bucket = f"{scheme}://missing"
        assert line.startswith(f"--out {bucket}/no_bucket: there is no bucket {bucket}, or")


def test_missing_credentials_are_refused_by_the_options():
    (line,) = run("s3:no_account").splitlines()
    assert line.startswith("--out s3://bucket/no_account: no credentials were found; log in")
