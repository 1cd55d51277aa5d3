"""Reads what a run has stored, and compares it with the state from which the run resumes."""

import contextlib
import json
from pathlib import Path
from unittest import mock

import jax
import numpy as np

from jdml.train import Checkpointer
from jdml.train.saving.leaves import by_path

STORED = Path(__file__).with_name("stored")


def _to_numpy(x):
    is_key = jax.dtypes.issubdtype(x.dtype, jax.dtypes.prng_key)
    return np.array(jax.random.key_data(x) if is_key else x)


def _has_values(restored, stored):
    """Each worker may get a copy of an array that the workers shared."""
    return stored.shape in (restored.shape, restored.shape[1:]) and (restored == stored).all()


def read_arrays(run):
    """Returns the arrays of a run's newest checkpoint by path, with random keys as their data."""
    folder = run / "checkpoints" if (run / "checkpoints").exists() else run
    with Checkpointer(folder, read_only=True) as checkpointer:
        arrays, _, step = checkpointer.restore(None)
    record = json.loads((folder / f"{step}/record/record.json").read_bytes())["record"]
    assert arrays.keys() == {x for x in record["leaves"] if not x.endswith("/chosen/is_used")}
    return jax.tree.map(_to_numpy, arrays)


@contextlib.contextmanager
def resuming_whole(run, is_lost=lambda path: False):
    """Checks that the block restores the run's arrays. Yields a dict that gets its state."""
    stored, restored = read_arrays(Path(run)), {}
    restore = Checkpointer.restore

    def record_state(self, *args, **kwargs):
        result = restore(self, *args, **kwargs)
        if not restored and self.folder.name != "best":
            restored.update(jax.tree.map(_to_numpy, by_path(result.state)))
        return result

    with mock.patch.object(Checkpointer, "restore", record_state):
        yield restored
    for path, array in stored.items():
        if is_lost(path):
            continue
        # A transformation's state moves if its chain gains another one.
        has_moved = path.startswith("opt_state/") and path not in restored
        name = path.rpartition("/")[2]
        paths = [x for x in restored if x.endswith(name)] if has_moved else [path]
        assert any(_has_values(restored[x], array) for x in paths), path


def assert_next_loss(release, name, loss, stopped_at):
    """The first loss of a resumed run depends only on its restored state and its position."""
    losses = json.loads((STORED / release / "expected.json").read_text("utf-8"))[name]
    # Another processor may round differently; another batch changes a loss by 1e-3 or more.
    np.testing.assert_allclose(loss, losses[stopped_at], rtol=1e-5)
