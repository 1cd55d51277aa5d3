from jdml.step.capture import tracebacks


def test_every_hidden_path_exists():
    assert [path for path in tracebacks._HIDDEN if not (tracebacks._PACKAGE / path).exists()] == []
