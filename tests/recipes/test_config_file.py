"""``--config``: what a file's values mean, how mistakes are reported, and the file of a run."""

import dataclasses
import json
import random
from pathlib import Path
from typing import Literal

import pytest
import yaml

from jdml.recipes.config_file import write_config
from jdml.recipes.options import Count, Folder, NameOrPath, Options, Positive, parse


@dataclasses.dataclass(frozen=True)
class Scaling:
    factor: float
    kind: str = "linear"


@dataclasses.dataclass(frozen=True)
class Schedule:
    peak: Positive = 0.1
    warmup_steps: int = 0
    low: float = 0.0
    scaling: Scaling | None = None

    def __post_init__(self):
        if self.low > self.peak:
            raise ValueError("--schedule.low is above the peak.")


@dataclasses.dataclass(frozen=True)
class Config(Options):
    steps: Count = 10
    block: Count | None = None
    compare: bool = True
    codec: Literal["int8", "int4", "none"] | None = "int8"
    prompt: str = "def "
    wandb: str | None = None
    model: NameOrPath = "owner/model"
    data: tuple[Path, ...] = ()
    mix: tuple[Positive, ...] | None = None
    pairs: tuple[tuple[int, int], ...] = ()
    out: Folder = Path("runs")
    schedule: Schedule = dataclasses.field(default_factory=lambda: Schedule(warmup_steps=4))

    def __post_init__(self):
        super().__post_init__()
        if self.schedule.warmup_steps > self.steps:
            raise ValueError("--schedule.warmup-steps is above --steps.")


LAUGHS = "a0: &0 ha\n" + "".join(f"a{n + 1}: &{n + 1} [{f'*{n}, ' * 10}]\n" for n in range(9))
WIDE = f"data: [&a {'a' * 10_000}{', *a' * 200}]"
CHAIN = "a0: &0 [ha]\n" + "".join(f"a{n + 1}: &{n + 1} [*{n}]\n" for n in range(99))


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", "/home/me")
    monkeypatch.delenv("NOT_SET", raising=False)


def read(text, *words):
    Path("run.yaml").write_bytes(text if isinstance(text, bytes) else text.encode())
    return parse(Config, ["--config", "run.yaml", *words])


@pytest.mark.parametrize(
    ("text", "changes"),
    [
        ("# nothing\n", {}),
        ("schedule:\n  # peak: 1\n", {}),
        ("steps: 1e3\nblock: 010", {"steps": 1000, "block": 10}),
        ("steps: &n 20\nblock: *n", {"steps": 20, "block": 20}),
        ("steps: 10_000\nblock: none", {"steps": 10_000}),
        ("schedule.peak: 1e-3", {"schedule": Schedule(1e-3, 4)}),
        ("schedule: {peak: 2}\nschedule.warmup_steps: 1", {"schedule": Schedule(2.0, 1)}),
        ("schedule.scaling: {factor: 8}", {"schedule": Schedule(0.1, 4, 0, Scaling(8))}),
        (
            "codec: none\ncompare: no\nprompt: no",
            {"codec": "none", "compare": False, "prompt": "no"},
        ),
        (
            "codec: null\nwandb: 'off'\nprompt: 1.10",
            {"codec": None, "wandb": "off", "prompt": "1.10"},
        ),
        ('prompt: "a\\n\\u00e4"\nwandb: a\\n', {"prompt": "a\nä", "wandb": "a\\n"}),
        ("codec: INT4\nprompt: INT4\nblock: NONE", {"codec": "int4", "prompt": "INT4"}),
        ("codec: NONE", {"codec": "none"}),
        ("codec: None", {"codec": None}),
        ("prompt: 1\xa0km", {"prompt": "1\xa0km"}),
        ("data: a b.txt\nmix: 1", {"data": (Path("a b.txt"),), "mix": (1.0,)}),
        ("pairs: [[1, 2], [3, 4]]", {"pairs": ((1, 2), (3, 4))}),
        ("data: [-a, --b, $$HOME]", {"data": (Path("-a"), Path("--b"), Path("$HOME"))}),
        ("data: [~/a, $HOME/b]", {"data": (Path("/home/me/a"), Path("/home/me/b"))}),
        (json.dumps({"data": ["ä"], "block": None}), {"data": (Path("ä"),)}),
    ],
)
def test_the_type_of_an_option_decides_what_a_value_means(text, changes):
    assert read(text) == Config(**changes)


def test_a_file_from_windows_reads_the_same():
    lines = [
        "steps:\t20\t# größer",
        "schedule:",
        "\tpeak: 2",
        "\twarmup-steps:\xa03",
        r"""data: [data\a.txt, "data\\b", 'data\c']""",
        r"model: .\models\small",
        "prompt: 'a\tb'",
    ]
    names = ("a.txt", "b", "c")
    assert read("\r\n".join(lines).encode("utf-8-sig")) == Config(
        steps=20,
        schedule=Schedule(2, 3),
        data=tuple(Path("data", name) for name in names),
        model="./models/small",
        prompt="a\tb",
    )


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("\nstesp: 3", "2: stesp is not an option; perhaps you meant steps."),
        ("schedule:\npeak: 3", "2: peak is not an option; perhaps you meant schedule.peak."),
        ("steps: 5\nsteps: 6", "2: steps is already set in run.yaml:1; keep one."),
        ("schedule: {warmup_steps: 1}\nschedule.warmup-steps: 1", "2: schedule.warmup-steps is al"),
        ("steps: 1.5", "1: steps: expected a whole number, got '1.5'."),
        ("steps: 1,000", "1: steps: expected a whole number, got '1,000'."),
        ("steps:", "1: steps: has no value; expected a whole number"),
        ("\n\nsteps: 0", "3: --steps must be at least 1, got 0."),
        ("block: off", "1: block: expected a whole number, got 'off'."),
        ("codec: no", "1: codec: expected one of int8, int4, none, got 'no'."),
        ("compare: 2", "1: compare: expected true or false, got '2'."),
        ("wandb: off", "1: wandb: off could be a name or a switch; write null for no value"),
        ("schedule: cosine", "1: schedule: expected its options (peak, warmup-steps,"),
        ("prompt: [a]", "1: prompt: expected text, got a list or a group."),
        ("prompt: !include a", "1: prompt: the tag !include is not supported"),
        ('prompt: "\\d"', "1: not YAML (found unknown escape character"),
        ("out: C:\\runs", "1: out: C:\\runs is a Windows path"),
        ('out: "runs\\first"', "1: out: runs\\x0cirst is a Windows path"),
        ("pairs: [[1, 2, 3], [4]]", "1: pairs: expected [a whole number, a whole number], got"),
        ("out: $NOT_SET/x", "1: out: the environment variable $NOT_SET is not set."),
        ("? |\n a\n b\n: 1", "1: a\\nb\\n is not an option"),
        ("steps=3", "1: expected options such as steps: 100"),
        ("steps: 5\nblock:3\nout: x", "2: not YAML"),
        ("steps: 5\n---\nblock: 3", "3: a second document begins"),
    ],
)
def test_one_line_names_file_and_line(capsys, text, said):
    with pytest.raises(SystemExit) as leaving:
        read(text)
    assert leaving.value.code == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert line.startswith(f"run.yaml:{said}")


@pytest.mark.parametrize(
    ("text", "said"),
    [
        pytest.param("#" * 2_000_001, "more than 2,000,000 bytes", id="large"),
        pytest.param("data: " + "[" * 40 + "]" * 40, "more than 32 levels", id="deep"),
        pytest.param("- " * 2000, "more than 32 levels", id="deeper than the stack"),
        pytest.param(CHAIN, "more than 32 levels", id="deep by aliases"),
        pytest.param(WIDE, "aliases that expand to more than", id="long aliases"),
        pytest.param(LAUGHS, "aliases that expand", id="laughs", marks=pytest.mark.slow),
        ("data: &a [*a]", "more than 32 levels"),
        ("prompt: größer".encode("cp1252"), "not UTF-8"),
        ("prompt: \0", "unacceptable character"),
    ],
)
def test_a_file_is_refused_as_a_whole(capsys, text, said):
    with pytest.raises(SystemExit, match="2"):
        read(text)
    (line,) = capsys.readouterr().err.splitlines()
    assert line.startswith(f"--config run.yaml: {said}")


@pytest.mark.parametrize(
    "words", ["--config", "--config --steps 5", "--config=missing.yaml", "--config /dev/zero"]
)
def test_a_missing_or_endless_file_is_one_line(capsys, words):
    with pytest.raises(SystemExit, match="2"):
        parse(Config, words.split())
    (line,) = capsys.readouterr().err.splitlines()
    assert line.startswith("--config ")


def test_options_are_checked_only_together(capsys):
    text = "steps: 0\ncompare: false\ndata: [a, b]\nschedule: {low: 1, warmup-steps: 50}"
    words = "--steps 60 --schedule.peak 2 --data c --compare --data d"
    assert read(text, *words.split()) == Config(
        steps=60, data=(Path("c"), Path("d")), schedule=Schedule(2, 50, 1)
    )
    for text, said in [("steps: 3", "above --steps"), ("schedule.low: 1", "above the peak")]:
        with pytest.raises(SystemExit, match="2"):
            read(text)
        assert said in capsys.readouterr().err


def test_a_later_file_overrides_an_earlier_one():
    Path("more.yaml").write_text("steps: 7\nschedule.scaling: null")
    first = "steps: 5\nblock: 2\nschedule.scaling.factor: 2"
    assert read(first, "--config=more.yaml") == Config(steps=7, block=2)


@pytest.mark.parametrize(
    "text", ["none", "None", "oFf", "", "1e3", "a\n\tb\\ \xa0", "it's: 'ä' " * 20]
)
def test_the_written_file_gives_the_same_options(text):
    schedule = Schedule(1e-7, scaling=Scaling(8.0))
    options = Config(prompt=text, wandb=text, codec="none", out=Path.cwd(), schedule=schedule)
    write_config(options, "config.yaml")
    assert parse(Config, ["--config", "config.yaml"]) == options
    assert yaml.safe_load(Path("config.yaml").read_text("utf-8"))["schedule"]["peak"] == 1e-7


def test_the_written_file_serves_in_any_working_directory(tmp_path, monkeypatch):
    for name in ("small", "elsewhere"):
        Path(name).mkdir()
    data = (Path("small"), Path("owner/name"), Path("gs://bucket/x"))
    write_config(Config(model="small", prompt="small", data=data), "config.yaml")
    monkeypatch.chdir("elsewhere")
    assert parse(Config, ["--config", "../config.yaml"]) == Config(
        model=str(tmp_path / "small"),
        prompt="small",
        data=(tmp_path / "small", *data[1:]),
        out=tmp_path / "runs",
    )


PIECES = [
    *" \t\n\r\xa0\u3000\x85\u2028\udc80'\"\\$~#:,-[]{}&*!|>=?%ä01",
    *(
        "$HOME",
        "${HOME}",
        "$NOT_SET",
        "$$",
        "None",
        "none",
        "null",
        "yes",
        "1e9",
        "a long name " * 8,
    ),
]


def draw_text(rng, pieces):
    return "".join(rng.choices(pieces, k=rng.randint(1, 6)))


@pytest.mark.parametrize("seed", [0, *(pytest.param(n, marks=pytest.mark.slow) for n in (1, 2))])
def test_any_text_and_any_path_survive_the_written_file(tmp_path, seed):
    rng = random.Random(seed)
    for number in range(100 if seed else 15):
        text = draw_text(rng, PIECES)
        path = tmp_path / f"{seed}-{number}" / draw_text(rng, [piece[:40] for piece in PIECES])
        if rng.random() < 0.5:
            path.mkdir(parents=True)
        options = Config(prompt=text, wandb=text, model=str(path), data=(path, path), out=path)
        write_config(options, "config.yaml")
        assert parse(Config, ["--config", "config.yaml"]) == options


@pytest.mark.parametrize("seed", [0, *(pytest.param(n, marks=pytest.mark.slow) for n in (1, 2))])
def test_any_input_gives_options_or_one_line(capsys, seed):
    rng = random.Random(seed)
    names = [field.name for field in dataclasses.fields(Config)]
    names += ["schedule.scaling", "schedule.scaling.factor", "lr", "no-compare", "config", ""]
    for _ in range(300 if seed else 30):
        text = ""
        words = []
        for name in rng.choices(names, k=rng.randint(1, 2)):
            value = draw_text(rng, PIECES)
            if rng.random() < 0.5:
                text += f"{name}: {value}\n"
            else:
                words += rng.choice([[f"--{name}", value], [f"--{name}={value}"], [f"--{name}"]])
        try:
            read(text.encode(errors="surrogateescape"), *words)
        except SystemExit as leaving:
            status = leaving.code
            lines = capsys.readouterr().err.split("\n")[:-1]
            errors = [line for line in lines if "only the last one is used" not in line]
            assert (status, len(errors)) == (2, 1), (text, words)
