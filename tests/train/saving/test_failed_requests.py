"""Whichever request to a bucket fails, an operation gives the right result or a clear error.

Each case fails a few requests, drawn by ``JDML_SEED``. The program can also fail each in turn.
"""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.compiling import child_environment
from tests.support.marks import with_emulators
from tests.support.waiting import PATIENCE

PROGRAM = Path(__file__).with_name("failed_requests_program.py")

pytestmark = with_emulators


@pytest.mark.parametrize("scheme", ["gs", "s3"])
@pytest.mark.parametrize("operations", ["resume read_text", "save export", "fit"])
def test_a_failed_request_is_not_taken_for_an_answer(scheme, operations):
    options = ["--trials", "3", "--seed", os.environ.get("JDML_SEED", "0")]
    done = subprocess.run(
        [sys.executable, str(PROGRAM), scheme, *operations.split(), *options],
        capture_output=True,
        text=True,
        timeout=PATIENCE,
        env=child_environment() | {"JAX_PLATFORMS": "cpu"},
    )
    assert done.returncode == 0, done.stdout + done.stderr[-3000:]
