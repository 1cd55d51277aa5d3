"""The benchmark of the public interfaces, in small runs."""

import pytest

from benchmarks.interfaces import __main__ as interfaces
from benchmarks.interfaces import comparison, hosts


def read_table(text):
    return [line.strip("| ").split(" | ") for line in text.splitlines()[2:] if "|" in line]


def test_both_sizes_of_the_chosen_interfaces_are_printed_with_the_worst_first(capsys, monkeypatch):
    monkeypatch.setattr(comparison, "ROUNDS", 0)
    monkeypatch.setattr("jax.clear_caches", lambda: None)  # other tests reuse the programs
    interfaces.main(("sharding/s*",))
    rows = read_table(capsys.readouterr().out)
    assert sorted(row[1] for row in rows) == ["`sharding/shard`"] * 2 + ["`sharding/specs`"] * 2
    ratios = [float(row[0]) for row in rows]
    assert ratios == sorted(ratios, reverse=True)


def test_an_unknown_name_lists_the_known_ones():
    with pytest.raises(SystemExit, match=r"nothing matches 'lod'.* load/stack, .*2-processes/jit"):
        interfaces.main(("lod",))


@pytest.mark.slow
@pytest.mark.parametrize("case", interfaces.LOCAL, ids=lambda case: case.name)
def test_both_sides_run_on_the_small_input(case, tmp_path):
    pair = case.prepare(case.sizes[0], tmp_path)
    pair.ours()
    pair.peer()


@pytest.mark.slow
def test_two_processes_report_their_rows():
    rows = interfaces.measure_in_two_processes(hosts.COMPARISONS[:1])
    assert [row.name for row in rows] == ["2-processes/jit"] * 2
