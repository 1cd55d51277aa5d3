"""Where a warning points, and how it is filtered."""

import warnings
from concurrent.futures import ThreadPoolExecutor

import jax
import pytest

import jdml
from jdml.runtime.warn import warn, warn_once_per_job


def test_a_warning_names_the_users_file_also_from_a_thread(recwarn):
    with ThreadPoolExecutor(1) as pool:
        warn("here", jdml.ResultWarning)
        pool.submit(warn, "in a thread", jdml.ResultWarning).result()
    assert [x.filename for x in recwarn] == [__file__] * 2


def test_other_processes_leave_a_common_warning_to_the_first(monkeypatch, recwarn):
    jax.devices()
    monkeypatch.setattr(jax, "process_index", lambda: 1)
    warn_once_per_job("common", jdml.ResultWarning)
    warn("own", jdml.ResultWarning)
    assert [str(x.message) for x in recwarn] == ["own"]


def test_filters_match_a_category_and_its_base_classes():
    with warnings.catch_warnings(action="ignore", category=UserWarning):
        warnings.simplefilter("error", jdml.ResultWarning)
        warn("slow", jdml.PerformanceWarning)
        with pytest.raises(jdml.JdmlWarning, match="wrong"):
            warn("wrong", jdml.ResultWarning)
