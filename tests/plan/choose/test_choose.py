"""The choice of a method: the time model compared with measurements, and known limit cases."""

import re
from pathlib import Path

import numpy as np
import pytest

from jdml.cli.choose import Options, main
from jdml.communicate import Link
from jdml.plan.choose import Setting, best, rank
from jdml.plan.choose.measured import FINE_TUNING, METHODS
from jdml.plan.choose.program import program_for
from jdml.plan.choose.rank import asynchronous_factor, step_factor
from jdml.sharding import collectives

MEASURED = {"exact": (3.338, 0.791, 0.163), "int8": (0.857, 0.172, 0.037)}
"""Seconds of an exchange at 50, 200 and 1,000 Mbit/s, measured among four processes."""


def names(found):
    return [one.method.name for one in found if one.refusal is None]


def test_exchanges_take_about_what_was_measured():
    for place, megabits in enumerate((50, 200, 1000)):
        setting = Setting(4, 3_100_000, Link(0, megabits / 8 * 1e6))
        found = {one.method.name: one.exchange_seconds for one in rank(setting)}
        for name, seconds in MEASURED.items():
            assert found[name] == pytest.approx(seconds[place], rel=0.2), (name, megabits)


def test_fast_networks_need_no_compression_and_slow_ones_all_of_it():
    def chosen(bandwidth, gap=0.05, **changes):
        return best(rank(Setting(8, 10**8, Link(1e-5, bandwidth), **changes), gap)).method.name

    assert chosen(1e12) == "exact"
    assert chosen(1e12, task="fine-tuning") == "exact"
    assert chosen(1e6) == "SparseLoCo, H=6"
    assert chosen(1e6, steps=600) == "local SGD, H=6, int4"  # too few rounds for SparseLoCo
    assert chosen(1e6, 0.02) == "local SGD, H=6, int4"
    assert chosen(1e6, 0.01) == "int4, error feedback"
    assert chosen(1e6, 0.02, task="fine-tuning") == "local SGD, H=10, int2"
    assert chosen(1e13, slow_worker=4) == "backup workers"
    assert best(rank(Setting(1, 10**8, Link(1, 1)))).method.name == "exact"


def test_the_tolerated_loss_excludes_methods():
    setting = Setting(8, 10**8, Link(1e-3, 1e8))
    assert names(rank(setting, 0)) == ["exact"]
    assert set(names(rank(setting, 0.005))) == {"exact", "int8", "int4, error feedback"}
    assert "local SGD, H=6" in names(rank(setting, 0.1))


def test_a_sparse_message_goes_to_every_other_worker():
    found = {one.method.name: one for one in rank(Setting(8, 4096 * 1000, Link(0.01, 1e6)))}
    assert 6 * found["SparseLoCo, H=6"].exchange_seconds == pytest.approx(7 * (0.01 + 0.16))


def test_the_losses_are_those_of_the_experiment():
    page = (Path(__file__).parents[3] / "experiments/local_sgd/README.md").read_text("utf-8")
    shown = dict(re.findall(r"^\| ([^|]+) \| [\d.]+ \| ([+-][\d.]+) % \|", page, re.MULTILINE))
    cited = [method for method in METHODS if method.source == "experiments/local_sgd"]
    assert len(cited) == 4
    for method in cited:
        assert f"{100 * method.loss_gap:+.1f}" == shown[method.name.replace(", H=6", "")]


def test_the_losses_are_those_of_the_benchmarks():
    page = (Path(__file__).parents[3] / "docs/reference/benchmarks.md").read_text("utf-8")
    for heading, methods in (("with compressed", METHODS), ("of a fine-tuning", FINE_TUNING)):
        section = page.partition(f"# Loss {heading}")[2].partition("\n#")[0]
        cited = [method for method in methods if method.source == "docs/reference/benchmarks.md"]
        assert len(cited) >= 3
        for method in cited:
            assert f"| {100 * method.loss_gap:.2f} % |" in section, method.name


def test_waiting():
    assert step_factor(8, 0) == 1
    assert step_factor(8, 0, slow_worker=4) == 4
    assert step_factor(8, 0, slow_worker=4, num_backups=1) == 1
    # The mean of the larger of two log-normal times is 2 exp(s²/2) Φ(s/√2).
    assert step_factor(2, 0.5) == pytest.approx(2 * np.exp(0.125) * 0.63816, rel=0.01)
    assert 1 < step_factor(8, 0.5, every=16) < step_factor(8, 0.5)
    assert asynchronous_factor(2, 0, slow_worker=3) == pytest.approx(2 / (1 + 1 / 3))


def test_the_command_prints_a_choice_and_refuses_what_cannot_be(capsys):
    main(Options(bandwidth=0.05, task="fine-tuning"))
    out = capsys.readouterr().out
    assert "Take local SGD, H=10, int2: chain(opt, average_params(" in out
    assert re.search(r"--parameters 1e\+08 +assumed\n(?s:.*)--bandwidth 0.05 +given\n", out)
    assert "local_steps=True" in out
    with pytest.raises(ValueError, match=r"--bandwidth must be above 0, got 0"):
        Options(bandwidth=0)


def test_bfloat16_halves_only_the_exchange_of_a_plain_optimizer():
    wide, narrow = (
        {x.method.name: x.exchange_seconds for x in rank(Setting(4, 10**6, link, gradient_bytes=n))}
        for link, n in ((Link(0, 1e6), 4), (Link(0, 1e6), 2))
    )
    assert narrow == wide | {"exact": wide["exact"] / 2}


@pytest.mark.slow
def test_every_printed_program_has_its_imports():
    for method in {x.name: x for x in METHODS + FINE_TUNING}.values():
        names = {}
        exec(program_for(method, 8).partition("trainer = ")[0], names)
        assert names["server"].version if "server" in names else names["optimizer"].update


@pytest.mark.slow
def test_the_printed_program_trains_with_silent_steps(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    main(Options(bandwidth=0.05, latency=1000, max_loss=2.3, parameters=10))
    out, names = capsys.readouterr().out, {}
    exec(out[out.index("import jdml") :], names)
    trainer = names["trainer"]
    assert trainer.step_number == names["num_steps"]
    assert all(x.conditional for x in collectives(trainer.lower().compile(), trainer.mesh))
