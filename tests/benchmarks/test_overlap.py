"""With a delay of one step, the exchange overlaps with computation in the schedule for TPU.

The programs contain two or more steps and are compiled for v5e with libtpu, without a TPU.
"""

import importlib.util

import jax
import pytest

from benchmarks.communication import overlap
from jdml.communicate.codecs import int8
from jdml.sharding import ASYNCHRONOUS_ON_TPU

needs_libtpu = pytest.mark.skipif(
    importlib.util.find_spec("libtpu") is None, reason="libtpu not installed"
)
WIDTH, NUM_LAYERS = 1024, 2
# Forward and backward pass. The first layer needs no gradient of its input.
FLOPS = (3 * NUM_LAYERS - 1) * 2 * WIDTH**3


def schedules(codec, options):
    """The schedules without a delay and with a delay of one step."""
    mesh = overlap.tpu_mesh()
    return [
        overlap.compile_steps(mesh, {"codec": codec}, delay, options, WIDTH, NUM_LAYERS)
        for delay in (0, 1)
    ]


@pytest.mark.parametrize("name", ["all-reduce", "all-to-all"])
@pytest.mark.tpu_compile
@needs_libtpu
def test_a_delay_puts_the_exchange_behind_the_step(name):
    now, late = schedules(None if name == "all-reduce" else int8(), ASYNCHRONOUS_ON_TPU)
    for schedule in (now, late):
        assert schedule.flops == FLOPS
        found = [i for i in schedule.exchanges if i.collective.kind == name]
        assert len(found) == NUM_LAYERS
        assert all(i.collective.loops == (overlap.NUM_STEPS,) for i in found)
        assert all(i.start != i.done for i in found if i.collective.asynchronous)
    # Without a delay, an exchange needs the gradients, so it can only overlap with the backward
    # pass of other layers. With a delay, it can start immediately.
    assert late.hidden > now.hidden
    assert late.hidden > 0.8 * FLOPS
    if name == "all-to-all":
        assert now.hidden == 0


@pytest.mark.tpu_compile
@needs_libtpu
def test_as_they_come_all_reduces_hold_everything_up():
    late = overlap.compile_steps(overlap.tpu_mesh(), {"codec": None}, 1, None, WIDTH, NUM_LAYERS)
    assert {i.collective.kind for i in late.exchanges} == {"all-reduce"}
    assert not any(i.collective.asynchronous for i in late.exchanges)
    assert late.hidden == 0


@pytest.mark.parametrize("name", ["int8", "int8, error feedback"])
@pytest.mark.slow
@pytest.mark.tpu_compile
@needs_libtpu
def test_inside_the_backward_pass_layers_are_exchanged_behind_products(name):
    """A layer's gradients share two collectives, since two all-to-alls cannot run at once."""
    codec = overlap.CODECS[name]
    schedule = overlap.compile_decoder(overlap.tpu_mesh(), codec, in_backward=True)
    in_loop = overlap.DECODER.num_layers - 1  # the first layer is exchanged after it
    of_layers = [i for i in schedule.exchanges if i.collective.count == in_loop]
    assert {i.collective.kind for i in of_layers} == {"all-to-all", "all-gather"}
    assert len(of_layers) == 2
    assert all(i.flops > 0 for i in of_layers)
    behind, total = schedule.sent
    assert behind > 0.8 * total


def test_is_skipped_with_a_reason_where_libtpu_is_missing(monkeypatch, capsys):
    monkeypatch.setattr(importlib.util, "find_spec", lambda name: None)
    before = jax.config.jax_platforms
    with pytest.raises(SystemExit) as stopped:
        overlap.main()
    assert stopped.value.code == 0
    assert "libtpu is not installed" in capsys.readouterr().out
    assert jax.config.jax_platforms == before
