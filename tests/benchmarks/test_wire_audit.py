"""The formulas, the compiled programs and the network interface agree on the number of bytes."""

import json

import jax
import pytest

from benchmarks.communication import wire_audit
from benchmarks.communication.wire_audit import (
    NUM_WORKERS,
    Row,
    all_methods,
    compiled_bytes,
    formula,
)
from benchmarks.harness.methods import method, sending_codecs

SIDE = 64
# Every codec once; tests/communicate/test_cost.py has the bytes of the other patterns.
CPU_METHODS = [name for name in all_methods() if method(name).pattern == "two_phase"]
TPU_METHODS = (
    "exact",
    "int8",
    "int8 ring",
    "int8 tree",
    "int8 hierarchical",
    "int4 reduce_scatter",
    "top 1 % + int8 all_gather",
    "power_sgd 4",
)


# LLVM's optimizations do not affect the bytes that a program sends.
@pytest.mark.slow
@pytest.mark.parametrize("name", CPU_METHODS)
def test_the_program_for_cpu_sends_what_the_formula_says(name):
    row = formula(name, SIDE)
    assert row.formula > 0
    assert compiled_bytes(name, SIDE, jax.devices()[:NUM_WORKERS]) == row.formula


@pytest.mark.tpu_compile
@pytest.mark.parametrize("name", TPU_METHODS)
def test_the_program_for_tpu_sends_what_the_formula_says(name):
    try:
        devices = wire_audit.tpu_devices()
    except RuntimeError as reason:
        pytest.skip(str(reason))
    assert compiled_bytes(name, SIDE, devices) == formula(name, SIDE).formula


@pytest.mark.slow
def test_interfaces_count_the_formula_and_its_framing(network, tmp_path):
    # The tests above compare the programs with the formulas. This test measures the bytes that Gloo
    # sends for each kind of collective, with floats and with bytes.
    names = ["int8", "int8 ring", "int8 tree"]
    names += ["exact", "exact reduce_scatter", "exact all_to_all", "exact tree"]
    file = tmp_path / "rows.json"
    status = wire_audit.main(wire_audit.Options(methods=tuple(names), tpu=False, json=file))
    rows = [Row(**row) for row in json.loads(file.read_text())["rows"]]
    assert [row.name for row in rows if row.interface and row.agrees()] == names
    assert status == 0


def test_every_codec_goes_over_every_pattern():
    names = all_methods()
    assert len(set(names)) == len(names)
    for codec in ("exact", "int8"):
        patterns = [method(name).pattern for name in names if method(name).codec == codec]
        assert sorted(patterns) == sorted(wire_audit.PATTERNS)
    assert {method(name).codec for name in names} == set(sending_codecs())


@pytest.mark.parametrize(
    ("cpu", "tpu", "interface", "agrees"),
    [
        (None, None, None, True),
        (1000, 1000, 1000.0, True),
        (1000, 1001, None, False),
        (999, None, None, False),
        (1000, None, 999.0, False),
        (1000, None, 1050.0 + 2 * wire_audit.PER_MESSAGE, True),
        (1000, None, 1051.0 + 2 * wire_audit.PER_MESSAGE, False),
    ],
)
def test_accounts_agree_or_not(cpu, tpu, interface, agrees):
    row = Row("int8", formula=1000, num_hops=2, cpu=cpu, tpu=tpu, interface=interface)
    assert row.agrees() == agrees
