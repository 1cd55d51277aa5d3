"""In any order of calls and faults, a ``Trainer`` has the state of a plain Optax loop."""

import subprocess
import sys
from pathlib import Path

import jax
import optax
import pytest
from hypothesis import HealthCheck, Phase, seed, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, rule, run_state_machine_as_test

from jdml.aggregate import average_params
from tests.support.compiling import child_environment
from tests.support.sharded import assert_trainer_split
from tests.support.waiting import PATIENCE
from tests.trainer.side_by_side import FAULTS, OPTIMIZER, SAMPLE, SideBySide, follow

pytestmark = pytest.mark.usefixtures("without_pictures")

SHARDED = {"mesh": {"fsdp": 2}, "specs": jax.P("fsdp")}
FOLDERS = st.sampled_from("ab")
ARGUMENTS = {
    "fit": (FOLDERS, st.integers(1, 4), st.sampled_from([*FAULTS]), st.sampled_from([None, 1, 3])),
    "save": (FOLDERS, st.booleans()),
    "restore": (FOLDERS, st.booleans()),
    "load": (FOLDERS, st.booleans()),
    "step": (),
    "interrupted_step": (st.booleans(),),
    "refused_step": (),
    "fit_for_the_best": (st.integers(1, 3),),
    "fit_without_a_batch": (),
    "read": (),
    "inspect": (),
    "restart": (st.sampled_from(["numpy", "jax", "function"]),),
}
METHODS = st.sampled_from([*ARGUMENTS, *["fit", "fit", "save", "step"] * 2])
CALLS = METHODS.flatmap(lambda name: st.tuples(st.just(name), *ARGUMENTS[name]))


@pytest.mark.quick("0-*")
@pytest.mark.parametrize(("number", "num_orders"), [(0, 3), (1, 6)])
def test_drawn_orders_of_calls(number, num_orders, tmp_path_factory):
    @seed(number)
    class Machine(RuleBasedStateMachine):
        def __init__(self):
            super().__init__()
            self.pair = SideBySide(tmp_path_factory.mktemp("runs"), **SHARDED)

        @rule(call=CALLS)
        def call(self, call):
            follow(self.pair, [call])

    options = settings(
        max_examples=num_orders,
        stateful_step_count=20,
        deadline=None,
        database=None,
        phases=[Phase.generate],  # shrinking would take minutes
        suppress_health_check=list(HealthCheck),
    )
    run_state_machine_as_test(Machine, settings=options)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("optimizer", "mesh"),
    [
        pytest.param(OPTIMIZER, {"stage": 2}, id="stages"),
        # Each worker has its own momentum, and the mean of these is the plain loop's.
        pytest.param(
            optax.chain(OPTIMIZER, average_params("data", every=1)), {"data": 2}, id="workers"
        ),
    ],
)
def test_a_fixed_order(optimizer, mesh, tmp_path):
    pair = SideBySide(tmp_path, optimizer, mesh=mesh)
    follow(pair, [*SAMPLE, ("fit", "a", 1, "signal")])
    assert_trainer_split(pair.trainer)


PROGRAM = """
import pathlib, signal, sys
import jax, jdml
from tests.support.sharded import assert_trainer_split
from tests.trainer.side_by_side import OWN, SAMPLE, SideBySide, follow

me = jdml.initialize().process_id
jdml.trainer.trainer.plot_losses = lambda *_: None
pair = SideBySide(pathlib.Path(sys.argv[1]), mesh={"fsdp": 2}, specs=jax.P("fsdp"))
follow(pair, SAMPLE)
assert_trainer_split(pair.trainer)


def preempted(number):
    if number == 2 and me == 1:
        signal.raise_signal(signal.SIGTERM)
    return OWN


pair.trainer.fit(preempted, pair.root / "preempted", 10**6)
"""


@pytest.mark.slow
def test_a_fixed_order_in_two_processes_of_which_one_is_then_preempted(tmp_path):
    (tmp_path / "program.py").write_text(PROGRAM)
    launch = [sys.executable, "-m", "jdml", "launch", "-n", "2", "--devices-per-process", "1"]
    done = subprocess.run(
        [*launch, "--", tmp_path / "program.py", tmp_path],
        cwd=Path(__file__).parents[3],
        env=child_environment(),
        capture_output=True,
        text=True,
        timeout=PATIENCE,
    )
    assert done.returncode == 75, done.stdout + done.stderr
