"""A restore returns what was saved, or the save raises."""

import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jdml.train import Checkpointer
from jdml.train.saving.contents import get_own_data


def test_floats_come_back_exactly(tmp_path):
    state = {"tokens": 5e9 + 1, "time": np.float64(1.7e9 + 0.25), "rate": 0.5, "w": np.full(2, 0.1)}
    with Checkpointer(tmp_path) as saver:
        saver.save(1, state)
        restored = saver.restore(lambda: state).state
        assert (restored["tokens"], restored["time"]) == (5e9 + 1, 1.7e9 + 0.25)
        assert restored["rate"].dtype == restored["w"].dtype == np.float32
        saver.save(1, restored)
        with pytest.raises(ValueError, match="other values of 'tokens'"):
            saver.save(1, state | {"tokens": 5e9 + 2})
        with pytest.raises(ValueError, match="'w' of the state does not fit JAX's float32"):
            saver.save(2, state | {"w": np.full(2, 5e9 + 1)})


@pytest.mark.slow
def test_a_second_save_of_a_step_stores_new_data_and_metrics(tmp_path):
    state = {"w": jnp.zeros(2)}
    with Checkpointer(tmp_path, keep=1, best_metric="loss") as saver:
        saver.save(1, state, metrics={"loss": 2.0})
        saver.save(2, state, {"row": 1}, {"loss": 3.0, "accuracy": 0.5})
        saver.save(2, state, {"row": 2}, {"loss": 1.0})
        saver.save(2, state)
        for other in jnp.ones(2), jnp.zeros(3), jnp.zeros(2, jnp.int32):
            with pytest.raises(ValueError, match=r"step 2 in .* other values of 'w'"):
                saver.save(2, {"w": other}, {"row": 3})
        assert saver.restore(state).data == {"row": 2}
        assert saver.metadata(2)["metrics"] == {"loss": 1.0, "accuracy": 0.5}
        saver.save(3, state, metrics={"loss": 1.5})
    assert saver.steps() == [2, 3]


@pytest.mark.slow
def test_a_finished_loop_may_save_the_state_that_a_restore_has_converted(tmp_path):
    params, adam = jnp.ones(2), optax.adam(0.1)
    with Checkpointer(tmp_path) as saver:
        saver.save(1, (params, optax.chain(adam).init(params)))
    clipped = optax.chain(optax.clip(1.0), adam)
    with Checkpointer(tmp_path) as saver:
        state, _, done = saver.restore((params, clipped.init(params)), say=print)
        saver.save(done, state)


def test_data_that_cannot_be_read_back_is_refused(tmp_path):
    data = []
    for _ in range(200):
        data = [data]
    with Checkpointer(tmp_path) as saver, pytest.raises(ValueError, match="nested too deeply"):
        saver.save(1, [0], data)


def test_another_number_of_processes_gets_only_the_data_on_which_all_agreed():
    saved = [{"epoch": 3, "row": row} for row in (0, 100)]
    data = get_own_data({"step": 7, "data": saved[0], "process_data": saved})
    assert data["epoch"] == 3
    for use in int, bool, range, list, np.asarray, lambda x: x + 1, lambda x: x == 0:
        with pytest.raises(ValueError, match=r"each of 2 processes .* saver.metadata\(7\)"):
            use(data["row"])
