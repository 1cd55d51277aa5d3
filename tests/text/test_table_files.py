"""Tables as people and spreadsheets save them lose no row in silence."""

import datetime

import pytest

from jdml.text import DataWarning, read_documents


@pytest.fixture
def answers(tmp_path):
    def read(name, text=None, **options):
        if text is not None:
            (tmp_path / name).write_text(text)
        found = (x.content for x in read_documents(tmp_path / name, **options))
        return [x if isinstance(x, str) else x[-1]["content"] for x in found]

    return read


@pytest.mark.parametrize(
    ("name", "text", "expected"),
    [
        ("a.tsv", 'question\tanswer\nQ\t"a" b\nQ\t"c"\n', ['"a" b', '"c"']),
        ("a.tsv", 'question\tanswer\nQ\t"a\nQ\t7"\n', ['"a', '7"']),
        ("a.tsv", 'question\tanswer\nQ\t"a\nb"\n', ["a\nb"]),
        ("a.tsv", 'question\tanswer\nQ\t"7"""\n', ['7"']),
        ("a.csv", "sep=;\r\nquestion;answer\r\nQ;a, b;\r\n", ["a, b"]),
        ("a.csv", "", []),
        ("a.csv", 'question,answer\nQ,a 7" nail\nQ,"b\n""c"""\n', ['a 7" nail', 'b\n"c"']),
        ("a.jsonl", '"a"\r"b"\r', ["a", "b"]),
        ("a.csv", 'question, answer\nQ, a\nQ, "b, c"\nQ, " d\n e"\n', ["a", "b, c", " d\n e"]),
        ("a.txt", '"question"; "answer";\nQ;   a, b;\n', ["a, b"]),
        ("a.tsv", 'question\t answer\nQ\t 7"\n', ['7"']),
        ("a.csv", 'question,answer\nQ," a, b"\n', [" a, b"]),
        ("a.txt", "question\tanswer\nQ\ta\nQ\tb\n", ["a", "b"]),
        ("a.txt", '{"text": "a"}\n{"text": "b"}\n', ["a", "b"]),
    ],
)
def test_every_row_is_read(answers, name, text, expected):
    assert answers(name, text) == expected


def test_spaces_that_the_header_lacks_are_kept_and_reported(answers):
    with pytest.warns(DataWarning, match="kept as text: 1 .*line 2"):
        assert answers("a.csv", "prompt,completion\nQ, a\n") == [" a"]


@pytest.mark.parametrize("text", ["Content\nOne\nTwo", "Body, mind\nand soul", '{"a" is a key'])
def test_a_text_that_resembles_a_table_stays_a_text(answers, text):
    assert answers("a.txt", text) == [text]


def test_what_is_skipped_is_named(answers):
    with pytest.warns(DataWarning, match="above the header, skipped: 1 .*line 1"):
        assert answers("a.csv", "Tides, 2026\n\nquestion;answer\nQ;a b\n") == ["a b"]


@pytest.mark.filterwarnings("ignore:(?s).*(above the header|unused column)")
@pytest.mark.parametrize(
    ("name", "text", "advice", "options"),
    [
        ("a.csv", "Tides\nx,y\nA,text\n", r"columns \(x, y\).*--column NAME", {"column": "x"}),
        ("a.csv", "question,y\nQ,A\n", "completion=NAME", {"columns": {"completion": "y"}}),
        ("a.txt", '{"x": "A"}', "--columns", {"columns": {"text": "x"}}),
        ("a.json", '{"x": [{"role": "model", "parts": ["A"]}]}', "--column NAME", {"column": "x"}),
    ],
)
def test_the_advice_for_unknown_columns_works(answers, name, text, advice, options):
    with pytest.raises((ValueError, DataWarning), match=advice):
        answers(name, text)
    assert answers(name, **options) == ["A"]


@pytest.mark.parametrize("decimals", ["", ".00", ",0", "E+00"])
def test_a_weight_of_zero_drops_its_row_in_any_number_format(answers, decimals):
    text = f'question,answer,weight\nQ,kept,"1{decimals}"\nQ,dropped,"0{decimals}"\n'
    assert answers("a.csv", text) == ["kept"]


def test_a_workbook_gives_the_sheets_with_known_columns(answers, tmp_path):
    book = pytest.importorskip("openpyxl").Workbook()
    book.active.append(["Notes"])
    sheet, day = book.create_sheet("FAQ"), datetime.date(2026, 1, 31)
    for row in (["Tides"], [], ["Question", "Answer"], ["Q", "a\nb"], [], ["Q", 0], ["Q", day]):
        sheet.append(row)
    sheet = book.create_sheet("More")
    for row in (["completion", "prompt"], ["c", "Q"]):
        sheet.append(row)
    book.save(tmp_path / "a.xlsx")
    (tmp_path / "other.csv").write_text("text\nother")
    with pytest.warns(DataWarning, match=r"sheets without known columns, skipped: 1"):
        assert answers(".") == ["a\nb", "0", "2026-01-31", "c", "other"]
    (tmp_path / "a.csv").write_text("text\nexported")
    with pytest.warns(DataWarning, match="Excel beside their export"):
        assert answers(".") == ["exported", "other"]
    for name in ("b.xlsx", "b.ods"):
        with pytest.raises(ValueError, match=r"save it as \.csv"):
            answers(name, "PK\x03\x04")
