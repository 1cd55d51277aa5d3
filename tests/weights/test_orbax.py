"""Checkpoints and trees of programs without jdml are sources of weights."""

import shutil
import subprocess
import sys
from pathlib import Path

import flax.linen as nn
import jax
import numpy as np
import optax
import orbax.checkpoint as ocp
import pytest
from flax import nnx, serialization
from flax.training import train_state
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P
from orbax.checkpoint import v1
from orbax.checkpoint._src.serialization import ocdbt_utils
from safetensors.numpy import load_file

import jdml
from tests.support.compiling import child_environment
from tests.support.renumbered import RENUMBERED
from tests.support.waiting import PATIENCE
from tests.weights.tensors import drawn, error_of, pasted, trainer_of


def save(path, tree, **options):
    with ocp.Checkpointer(ocp.PyTreeCheckpointHandler(**options)) as writer:
        writer.save(path, tree)
    return path


def assert_same(tree, expected):
    jax.tree.map(np.testing.assert_array_equal, tree, expected)


class Net(nnx.Module):
    def __init__(self, seed=0):
        rngs = nnx.Rngs(seed)
        self.value = nnx.Sequential(nnx.Linear(4, 4, use_bias=False, rngs=rngs))
        self.gate = nnx.Dict(value=nnx.Param(drawn(4) + seed))
        self.dropout = nnx.Dropout(0.5, rngs=rngs)


@pytest.mark.slow
@pytest.mark.parametrize("convert", [lambda x: x, nnx.to_pure_dict], ids=["state", "pure"])
def test_an_nnx_state_loses_its_boxes_but_not_what_is_called_value(convert, tmp_path):
    trained = Net(1)
    tree = convert(nnx.state(trained))
    with ocp.StandardCheckpointer() as writer:
        writer.save(tmp_path / "state", tree)
    for source in (tmp_path / "state", tree, trained):
        model = jdml.load(Net(), source)
        assert_same(nnx.state(model, nnx.Param), nnx.state(trained, nnx.Param))
        assert model.dropout.rngs.key[...] == Net().dropout.rngs.key[...]
        model = jdml.load(nnx.eval_shape(Net), source)
        assert model.dropout.rngs.key[...] == trained.dropout.rngs.key[...]
    with pytest.raises(ValueError, match=r"only shapes for .*dropout/rngs/key.*Pass the function"):
        jdml.load(nnx.eval_shape(Net), nnx.state(trained, nnx.Param))


@pytest.mark.slow
def test_a_train_state_gets_its_step_with_its_optimizer_state(tmp_path):
    new = train_state.TrainState.create(apply_fn=None, params={"w": drawn(2)}, tx=optax.adam(1))
    trained = new.apply_gradients(grads=new.params)
    assert_same(jdml.load(lambda: new, save(tmp_path / "state", trained)), trained)
    assert jdml.load(new, {"old": trained}, rename={"^old/": ""}).step == 1
    for skip in ("^opt_state/", "^step$"):
        assert jdml.load(new, trained, skip=skip).step == 0


class TrainState(train_state.TrainState):
    batch_stats: dict
    key: jax.Array


@pytest.mark.slow
def test_a_train_state_needs_no_arguments_and_a_nested_one_gets_a_proposal(tmp_path, capsys):
    params = {"Dense_0": {"kernel": nn.Partitioned(drawn(4, 4), (None, None)), "bias": drawn(4)}}
    variables = {"params": params, "batch_stats": {"Norm_0": {"mean": drawn(4) + 1}}}
    state = TrainState.create(apply_fn=None, tx=optax.adam(1), key=jax.random.key(0), **variables)
    zeros = jax.tree.map(np.zeros_like, variables)
    for source in (state, save(tmp_path / "state", state)):
        assert_same(jdml.load(zeros, source), variables)
        assert "left out the source's key, opt_state, step" in capsys.readouterr().out
    nested = save(tmp_path / "nested", {"ema": zeros, "model": state, "step": 3, "name": "mine"})
    assert "the model's names under each of ema, model." in error_of(zeros, nested)
    message = error_of(zeros, nested, skip="^ema/")
    assert pasted(message) == {"rename": {"^model/": ""}, "skip": ["^ema/"]}
    assert_same(jdml.load(zeros, nested, **pasted(message)), variables)
    assert pasted(error_of({"params": params}, params)) == {"rename": {"^": "params/"}}


@pytest.mark.slow
def test_a_manager_gives_its_finished_steps_and_names_its_items(tmp_path):
    options = ocp.CheckpointManagerOptions(step_prefix="checkpoint")
    with ocp.CheckpointManager(tmp_path, options=options) as manager:
        for n in (9, 10, 11):
            items = {x: ocp.args.StandardSave({"w": drawn(4) + n}) for x in ("a", "b")}
            manager.save(n, args=ocp.args.Composite(**items, config=ocp.args.JsonSave({})))
    torn = (tmp_path / "checkpoint_11").rename(tmp_path / "checkpoint_11.orbax-checkpoint-tmp-1")
    model = {x: {"w": drawn(4)} for x in ("a", "b")}
    for path, step, n in [("", None, 10), ("", 9, 9), ("checkpoint_9", None, 9)]:
        assert_same(jdml.load(model, tmp_path / path, step=step)["b"]["w"], drawn(4) + n)
    assert_same(jdml.load(model["a"], tmp_path / "checkpoint_9/a")["w"], drawn(4) + 9)
    for path, given, words in [
        ("", {"step": 11}, r"its steps are \[9, 10\]"),
        ("", {"step": "best"}, "best_step"),
        ("", {"ema": True}, "is for runs of jdml"),
        ("checkpoint_9", {"step": 10}, "a single checkpoint"),
        (torn, {}, "has not finished"),
    ]:
        with pytest.raises((ValueError, FileNotFoundError), match=words):
            jdml.load(model, tmp_path / path, **given)


def save_in_place(api, path, tree):
    """Saves a step in Orbax's commit-file mode, which uses no temporary folder."""
    in_place = ocp.options.AtomicityOptions(mode=ocp.options.AtomicityMode.COMMIT_FILE)
    if api == "v1":
        context = v1.Context()
        context.atomicity.mode = type(context.atomicity.mode).COMMIT_FILE
        with context:
            v1.save(path, tree)
    elif api == "manager":
        options = ocp.CheckpointManagerOptions(atomicity_options=in_place)
        with ocp.CheckpointManager(path.parent, options=options) as manager:
            manager.save(int(path.name), args=ocp.args.StandardSave(tree))
    else:
        with ocp.StandardCheckpointer(atomicity_options=in_place) as writer:
            writer.save(path, tree)


@pytest.mark.slow
@pytest.mark.parametrize(("api", "item"), [("manager", "default"), ("single", ""), ("v1", "state")])
def test_a_step_that_is_saved_in_place_counts_once_committed(api, item, tmp_path, monkeypatch):
    live = tmp_path / "live"
    killed = tmp_path / "killed"
    merge = ocdbt_utils.merge_ocdbt_per_process_files

    def copy_and_merge(*args, **kwargs):
        shutil.copytree(live, killed)  # what a kill at this moment would leave
        return merge(*args, **kwargs)

    model = {"w": drawn(4)}
    save_in_place(api, live / "1", {"w": drawn(4) + 1})
    monkeypatch.setattr(ocdbt_utils, "merge_ocdbt_per_process_files", copy_and_merge)
    save_in_place(api, live / "2", {"w": drawn(4) + 2})
    assert_same(jdml.load(model, killed)["w"], drawn(4) + 1)
    for path in (killed / "2", killed / "2" / item):
        with pytest.raises(FileNotFoundError, match="has not finished"):
            jdml.load(model, path)

    (live / "3" / item).mkdir(parents=True)  # a save that has just begun
    # Older versions of Orbax wrote fewer of these files.
    for name in ("commit_success.txt", "orbax.checkpoint", "_CHECKPOINT_METADATA"):
        for file in (live / "2").rglob(name):
            file.unlink()
        assert_same(jdml.load(model, live)["w"], drawn(4) + 2)


@pytest.mark.slow
def test_shards_of_another_mesh_are_read_and_a_lost_one_is_an_error(tmp_path):
    rows = NamedSharding(Mesh(jax.devices()[:3], ("rows",)), P("rows"))
    tree = {"w": jax.device_put(drawn(6, 8), rows), "other": drawn(2, 3)}
    path = save(tmp_path / "state", tree, use_ocdbt=False, use_zarr3=True)
    trainer = trainer_of({"w": 0 * drawn(6, 8)}, mesh={"fsdp": 8}, specs={"w": P(None, "fsdp")})
    trainer.load(path, skip="other")
    assert trainer.model["w"].addressable_data(0).shape == (6, 1)
    assert_same(load_file(trainer.export(tmp_path / "out", like=path, skip="other")), tree)
    (path / "w/c/1/0").unlink()
    with pytest.raises(OSError, match="cannot be read"):
        trainer.load(path, skip="other")


def test_the_older_format_of_flax_is_named(tmp_path):
    model = {"kernel": drawn(4)}
    (tmp_path / "checkpoint_3").write_bytes(serialization.to_bytes(model))
    with pytest.raises(FileNotFoundError, match="restore_checkpoint"):
        jdml.load(model, tmp_path)


PROGRAM = """
import sys
import jax, jdml, numpy as np, orbax.checkpoint as ocp, tensorstore as ts
from jax.sharding import Mesh, NamedSharding, PartitionSpec as P

jdml.initialize()


def count_bytes_read():
    name = "/tensorstore/kvstore/file/bytes_read"
    return ts.experimental_collect_matching_metrics(name, True)[0]["values"][0]["value"]


def check(source, spec, expected):
    model = {"w": np.ones_like(expected)}
    w = jdml.load(model, source, grow="w", mesh={"fsdp": -1}, specs={"w": spec})["w"]
    assert not w.is_fully_replicated
    for shard in w.addressable_shards:
        np.testing.assert_array_equal(shard.data, expected[shard.index])


w = np.random.default_rng(0).normal(size=(256, 256)).astype(np.float32)
rows = NamedSharding(Mesh(jax.devices(), ("rows",)), P("rows"))
tree = {"w": jax.make_array_from_callback(w.shape, rows, w.__getitem__)}
with ocp.CheckpointManager(sys.argv[1]) as manager:
    manager.save(1, args=ocp.args.StandardSave(tree))
before = count_bytes_read()
check(sys.argv[1], P("fsdp"), w)
share = (count_bytes_read() - before) / w.nbytes
assert 0.4 < share < 0.55, share  # half of the array, slightly compressed, and the index
for source in (sys.argv[1], tree):
    check(source, P(None, "fsdp"), np.pad(w, ((0, 3), (0, 0)), constant_values=1))
"""


@pytest.mark.slow
def test_each_of_two_processes_reads_its_own_shards(tmp_path):
    (tmp_path / "program.py").write_text(PROGRAM)
    launch = [sys.executable, "-m", "jdml", "launch", "-n", "2", "--", *RENUMBERED]
    command, root = (
        [*launch, tmp_path / "program.py", tmp_path / "saved"],
        Path(__file__).parents[2],
    )
    subprocess.run(command, cwd=root, env=child_environment(), check=True, timeout=PATIENCE)
