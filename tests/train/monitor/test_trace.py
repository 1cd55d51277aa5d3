import jax.numpy as jnp
import pytest

from jdml.train.monitor.trace import profile_calls


@pytest.mark.slow
@pytest.mark.parametrize("num_calls", [2, 9])  # with 9 calls, the run ends before the trace would
def test_calls_from_the_third_on_are_traced(tmp_path, num_calls):
    with profile_calls(lambda x: x + 1, tmp_path, num_calls) as call:
        x = jnp.zeros(())
        for _ in range(6):
            x = call(x)
    assert x == 6
    assert list(tmp_path.rglob("perfetto_trace.json.gz"))


def test_without_a_folder_nothing_is_wrapped():
    with profile_calls(len, None) as call:
        assert call is len
