"""New folders start ADMM's rounds from the consensus, and those of jdml 0.9 keep their setting."""

from rich.console import Console

from experiments.admm_start import choose_from_consensus


def test_a_folder_keeps_the_setting_with_which_it_began(tmp_path, capsys):
    new, old = tmp_path / "new" / "trainings", tmp_path / "old" / "trainings"
    assert choose_from_consensus(new, Console()) is True
    for runs in (new, old):
        runs.mkdir(parents=True)
        (runs / "first.json").write_text("{}")
    for _ in range(2):
        assert choose_from_consensus(new, Console()) is True
        assert choose_from_consensus(old, Console()) is None
    assert capsys.readouterr().out.count("a new --out gets from_consensus=True") == 2
