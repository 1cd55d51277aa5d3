"""Where a warning points."""

from concurrent.futures import ThreadPoolExecutor

import jax

from jdml.runtime.warn import warn, warn_once_per_job


def test_a_warning_names_the_users_file_also_from_a_thread(recwarn):
    with ThreadPoolExecutor(1) as pool:
        warn("here")
        pool.submit(warn, "in a thread").result()
    assert [x.filename for x in recwarn] == [__file__] * 2


def test_other_processes_leave_a_common_warning_to_the_first(monkeypatch, recwarn):
    jax.devices()
    monkeypatch.setattr(jax, "process_index", lambda: 1)
    warn_once_per_job("common")
    warn("own")
    assert [str(x.message) for x in recwarn] == ["own"]
