"""The error of ``jdml choose`` against a file of ``time_to_loss``."""

from benchmarks.time_to_loss.curve import Point
from benchmarks.time_to_loss.predictions import main
from benchmarks.time_to_loss.results import Results, Run
from benchmarks.time_to_loss.worker import Setting


def test_the_error_is_that_of_the_median_seed(tmp_path, capsys):
    runs = [
        Run(Setting(program, "local SGD", 0.1, period=4), "jax", 8, 1, 0.0, [Point(10, x, 0, 1)])
        for program, x in (("jdml", 20), ("jdml", 25), ("jdml", 90), ("torch", 1))
    ]
    Results("images", "", 10**6, 2, {"jax": 1.0}, runs).write(tmp_path / "images.json")
    main([str(tmp_path / "images.json")])
    # Each of two workers sends 4 MB at 1 MB/s, once in four steps of 1 s.
    assert (
        "| local SGD, every 4 | jax | 8 | 2000.0 | 2500.0 | -20% |\n\n" in capsys.readouterr().out
    )
