"""Prepared shards hold what memory would, are made once, and are read only where needed."""

import datetime
import json
import os
import pickle

import numpy as np
import pytest

from jdml.migrations.text import migrate_chat_version
from jdml.models import TransformerConfig
from jdml.models.pretrained import Tokenizer, fragments
from jdml.recipes.data import documents as recipe
from jdml.recipes.resolve.run_metadata import RULES
from jdml.runtime import decoding
from jdml.text import (
    DataWarning,
    PackedBatches,
    encode_documents,
    open_prepared,
    prepare_documents,
    prepared,
    read_documents,
    shards,
    show_documents,
    tokenizing,
    windows,
)
from tests.support.pretrained_folder import TEMPLATE, byte_tokenizer

pytest.importorskip("tokenizers")
pytest.importorskip("grain")

BOOK = " ".join(f"tide {n}" for n in range(1500))


@pytest.fixture
def data(tmp_path, monkeypatch):
    """A folder with conversations and a long text, and sizes that make many jobs and shards."""
    monkeypatch.setattr(tokenizing, "JOB_SIZE", 1500)
    monkeypatch.setattr(prepared, "SHARD_TOKENS", 2000)
    monkeypatch.setattr(fragments, "SIZE", 700)
    monkeypatch.setattr(decoding, "_BLOCK", 1000)
    (tmp_path / "data").mkdir()
    rows = [{"prompt": f"Buoy {n}?", "completion": "B" * (1 + n % 9)} for n in range(40)]
    (tmp_path / "data/a.jsonl").write_text("\n".join(map(json.dumps, rows)))
    (tmp_path / "data/book.txt").write_text(BOOK)
    return tmp_path / "data"


def prepare(data, tokenizer=None, folder="ready", **options):
    options = {"long": "split", "seq_len": 48, "progress": None} | options
    tokenizer = tokenizer or byte_tokenizer()
    return prepare_documents(
        read_documents(data), tokenizer, folder=data.parent / folder, **options
    )


def assert_same_batches(first, second):
    for _ in range(3):
        for one, other in zip(next(first).values(), next(second).values(), strict=True):
            np.testing.assert_array_equal(one, other)


@pytest.mark.slow
def test_shards_hold_the_documents_of_memory(data):
    tokenizer = byte_tokenizer()
    found = prepare(data)
    expected = encode_documents(read_documents(data), tokenizer, 48, long="split")
    assert len(found.shard_starts) > 4
    assert found.in_memory().fingerprint() == expected.fingerprint()
    assert open_prepared(found.folder).summary == expected.summary
    pieces = [ids[n > 0 :] for n, (ids, _) in enumerate(found.read(range(40, len(found))))]
    assert tokenizer.decode(np.concatenate(pieces), special=True) == BOOK + "<end>"
    for parts in zip(found.split(0.1), expected.split(0.1), strict=True):
        assert_same_batches(*(PackedBatches(x, 4, 48, 1, max_counted=48) for x in parts))


def test_a_seed_holds_out_whole_rows_but_divides_a_book(data):
    rows = data / "a.jsonl"  # 40 rows, which become 2 or 3 pieces each
    rows.write_text("\n".join(json.dumps({"text": chr(65 + n) * (60 + n)}) for n in range(40)))
    found = prepare(rows)
    in_memory = encode_documents(read_documents(rows), byte_tokenizer(), 48, long="split")
    parts = found.split(count=7, seed=3)
    for part, expected in zip(parts, in_memory.split(count=7, seed=3), strict=True):
        assert part.in_memory().fingerprint() == expected.fingerprint()
    trained, held_out = (
        {byte_tokenizer().decode(ids[:1]) for ids, _ in part.read(range(len(part)))}
        for part in parts
    )
    drawn = {chr(65 + n) for n in np.random.RandomState(3).permutation(40)[: len(held_out)]}
    assert held_out == drawn
    assert not trained & held_out
    assert 7 <= len(parts[1]) == len(found) - len(parts[0]) <= 9
    assert len(prepare(data / "book.txt").split(count=7, seed=3)[1]) == 7


def test_documents_that_fit_do_not_depend_on_the_window(data):
    wide = prepare(data / "a.jsonl", seq_len=4096)
    seq_len = int(wide.lengths.max()) - 1
    narrow = prepare(data / "a.jsonl", seq_len=seq_len, long="refuse")
    first, second = (PackedBatches(x.split(count=5, seed=0)[0], 2, seq_len) for x in (wide, narrow))
    assert_same_batches(first, second)
    assert first.state() == second.state()


def test_a_long_text_is_cut_or_dropped_in_a_stream(data):
    assert byte_tokenizer().decode(prepare(data, long="cut")[-1][0]) == BOOK[:49]
    dropped = prepare(data, long="drop")
    assert len(dropped) == 40
    assert dropped.summary.count("documents of more than 49 tokens, left out") == 1


def test_the_refusal_of_long_documents_names_a_window_that_works(data, monkeypatch):
    (data / "c.txt").write_text("a shorter one " * 9)
    with pytest.raises(ValueError, match=rf"book\.txt: .* of 2 .*--seq-len {len(BOOK)}\).*--long"):
        prepare(data, long="refuse")
    assert len(prepare(data, long="refuse", seq_len=len(BOOK))) == 42
    with pytest.raises(ValueError, match=r"^(?!.*--seq-len).* 2,048 positions"):
        prepare(data, long="refuse", max_seq_len=2048)
    monkeypatch.setattr(windows, "MOST_MEASURED", 1000)
    with pytest.raises(ValueError, match=r"has at least 1,\d\d\d tokens"):
        prepare(data, long="refuse")


@pytest.mark.parametrize("template", [TEMPLATE, None])
def test_a_long_answer_is_tokenised_in_fragments_and_no_further_than_needed(
    data, monkeypatch, template
):
    tokenizer, rows = byte_tokenizer(template, start=True), data / "a.jsonl"
    rows.write_text(json.dumps({"prompt": BOOK[:2000] + "é", "completion": BOOK}))
    whole = encode_documents(read_documents(rows), tokenizer, 3000, long="split")
    monkeypatch.setattr("jdml.models.pretrained.tokenizer._AT_ONCE", 1000)
    found = prepare(rows, tokenizer, seq_len=3000)
    assert found.in_memory().fingerprint() == whole.fingerprint()
    (start,) = tokenizer.encode_marked([tokenizer.mark_pair("", BOOK)], enough=3000)
    assert 3000 < start.ids.size < 4000
    cut = prepare(rows, tokenizer, seq_len=3000, long="cut")
    np.testing.assert_array_equal(cut[0], whole[0])


@pytest.mark.slow
def test_a_second_start_reads_no_text_unless_something_has_changed(data, monkeypatch):
    first = prepare(data)
    others = [prepare(data, seq_len=47), prepare(data, byte_tokenizer(TEMPLATE + " "))]
    others.append(prepare(data, byte_tokenizer(start=True)))
    with monkeypatch.context() as patch:
        patch.setattr("jdml.text.documents.FileSource.rows", None)
        again = prepare(data)
    assert (again.folder, again.summary) == (first.folder, first.summary)
    os.utime(data / "book.txt", ns=(0, 0))
    others.append(prepare(data))
    assert len({x.folder for x in (first, *others)}) == 5
    assert others[-1].fingerprint() == first.fingerprint()  # so a run goes on with a copy


def test_an_interrupted_preparation_goes_on(data, monkeypatch):
    whole = prepare(data, folder="whole")
    write, encode = shards.write_shard, Tokenizer.encode_texts
    sizes = []

    def write_three(folder, number, *arguments):
        if number == 3:  # within the long text
            raise KeyboardInterrupt
        return write(folder, number, *arguments)

    def counting(tokenizer, texts):
        sizes.extend(len(x.text) for x in texts)
        return encode(tokenizer, texts)

    with monkeypatch.context() as patch:
        patch.setattr(shards, "write_shard", write_three)
        with pytest.raises(KeyboardInterrupt):
            prepare(data)
    with pytest.raises(ValueError, match=r"has no index\.json"):
        open_prepared(data.parent / "ready" / whole.folder.name)
    monkeypatch.setattr(Tokenizer, "encode_texts", counting)
    found = prepare(data)
    assert 0 < sum(sizes) < len(BOOK)  # all fragments would be more, because they overlap
    for file in whole.folder.iterdir():
        assert (found.folder / file.name).read_bytes() == file.read_bytes()


def test_a_process_reads_only_its_own_rows(data, monkeypatch):
    batches, sizes, read = PackedBatches(prepare(data), 8, 48), [], shards.read_between
    batches._placement.rows = np.array([2, 3])  # as on one of four processes
    monkeypatch.setattr(shards, "read_between", lambda *x: sizes.append(x[2] - x[1]) or read(*x))
    segments = next(batches)["segment_ids"]
    assert sum(sizes) == 4 * (np.count_nonzero(segments) + segments.max(axis=1).sum())


def test_shards_are_not_written_among_the_data(data):
    with pytest.raises(ValueError, match="would be read as text"):
        prepare(data, folder="data/ready")


def test_damage_and_other_formats_are_refused(data):
    found = prepare(data)
    file = found.folder / "00000.tokens"
    file.write_bytes(b"\1" + file.read_bytes()[1:])
    with pytest.raises(ValueError, match=r"00000\.tokens is missing or damaged; remove"):
        found[0]
    (found.folder / "index.json").write_text('{"format": "jdml.text.9"}')
    with pytest.raises(ValueError, match=r"has the format jdml\.text\.9"):
        prepare(data)


@pytest.mark.parametrize("in_files", [False, True])
def test_a_position_brings_back_the_date_of_its_template(data, in_files):
    def batches(date):
        tokenizer = byte_tokenizer("{{ strftime_now('%B') }}" + TEMPLATE, date=date)
        if in_files:
            return PackedBatches(prepare(data / "a.jsonl", tokenizer).split()[0], 2, 48)
        documents = encode_documents(read_documents(data / "a.jsonl"), tokenizer, 48)
        assert pickle.loads(pickle.dumps(documents)).fingerprint() == documents.fingerprint()
        return PackedBatches(documents.split()[0], 2, 48)

    first, later = batches(datetime.date(2001, 5, 31)), batches(None)
    next(first)
    later.restore(json.loads(json.dumps(first.state())))
    assert later.state() == first.state()
    assert_same_batches(first, later)


def test_positions_of_earlier_releases(data):
    """The first release saved this position for these rows after two batches."""
    saved = {
        "seed": 0,
        "batch": 2,
        "seq_len": 48,
        "shuffle": True,
        "mix": [1.0],
        "max_counted": None,
        "documents": ["eabe165641ba9c59"],
        "step": 2,
        "grain": {"parent": {"next_index": 0}, "next_row": 4, "counter": 4},
    }
    documents = prepare(data / "a.jsonl")
    first, second = (PackedBatches(documents, 2, 48) for _ in range(2))
    next(first), next(first)
    second.restore(saved)
    assert_same_batches(first, second)
    later = saved | {"version": 2, "dates": [None], "documents": [documents.fingerprint()]}
    second.restore(later)
    other = {"documents": ["of other tokens"]}
    with pytest.warns(DataWarning, match="tokens differ"):
        second.restore(saved | other)
    for position in later, second.state():
        with pytest.raises(ValueError, match="documents: saved"):
            second.restore(position | other)


@pytest.mark.parametrize("new", [{"loss": False}, {"role": "prompter"}, {}])
def test_other_tokens_continue_an_old_run_only_if_a_newer_rule_explains_them(new):
    turns = [{"role": role, "content": "Yes."} for role in ("user", "assistant") * 2]
    turns[1] |= new
    documents = encode_documents(read_documents([{"messages": turns}]), byte_tokenizer(), 99)
    batches = PackedBatches(documents, 2, 99)
    saved = batches.state() | {"version": 2, "documents": ["of other tokens"]}
    refused = pytest.raises(ValueError, match="documents: saved")
    with pytest.warns(DataWarning, match="tokens differ") if new else refused:
        batches.restore(saved)
    assert "rule" not in str(documents.summary)


def test_samples_are_shown_with_their_loss():
    tokenizer = byte_tokenizer()
    rows = [{"prompt": "Tide?", "completion": "Löw"}, {"text": "é\rb"}, {"text": ""}]
    found = encode_documents(read_documents(rows), tokenizer, 48, name="rows")
    assert show_documents(found, tokenizer, seq_len=30).splitlines() == [
        "rows: 2 documents, 37 tokens, 9 in the loss mask (24%)",
        "  lengths: shortest 5, median 5, 90 % at most 32, 99 % at most 32, longest 32",
        "  too long for --seq-len 30: 1 (50.0%)",
        "  conversations: 1",
        "  texts: 1",
        "  empty rows, left out: 1 (first: the dataset, row 3)",
        "",
        "Document 1: 32 tokens, 5 in the loss mask",
        "<|user|>Tide?<end><|assistant|>⟦Löw<end>⟧",
        "",
        "Document 2: 5 tokens, 4 in the loss mask",
        r"⟦é\rb<end>⟧",
    ]


@pytest.mark.slow
def test_processes_give_the_same_shards_and_errors(data, monkeypatch):
    monkeypatch.setattr(tokenizing, "_JOBS_BEFORE_PROCESSES", 1)
    pools, start = [], tokenizing._process_pool
    monkeypatch.setattr(tokenizing, "_process_pool", lambda *x: pools.append(1) or start(*x))
    expected = prepare(data, folder="threads", processes=0)
    assert prepare(data, processes=1).fingerprint() == expected.fingerprint()
    assert pools == [1]
    with (data / "a.jsonl").open("a") as file:
        file.write('\n{"messages": [{"role": "user", "content": "?"}]}')
    with pytest.raises(ValueError, match=r"a\.jsonl, line 41: the conversation has no answer"):
        prepare(data, processes=1)


@pytest.fixture
def tokenize_for_run(tmp_path, monkeypatch):
    """Tokenizes a CSV file with spaces as a command does for a run with this stored metadata."""
    (file := tmp_path / "a.csv").write_text("question, answer\nQ, a\n")
    monkeypatch.setattr(recipe, "load_tokenizer", lambda *_, **__: byte_tokenizer())
    options = recipe.TextOptions(tmp_path / "run", data=(file,), seq_len=48)

    def tokenize(metadata, **keywords):
        rules = migrate_chat_version(metadata)["rules"]
        shape = TransformerConfig(vocab_size=512, max_seq_len=48)
        return recipe.tokenize_dataset(options, shape, print, rules=rules, **keywords).trained[0]

    return tokenize


@pytest.mark.parametrize(("rules", "version"), [(1, 2), (2, 3), (3, 3), (4, 4)])
def test_only_a_private_run_keeps_its_old_shards(rules, version, tokenize_for_run, monkeypatch):
    with monkeypatch.context() as earlier:
        earlier.setattr(prepared, "TOKENIZATION_VERSION", version)
        old = tokenize_for_run({"rules": RULES}).folder
    new = tokenize_for_run({"rules": rules}).folder
    assert new != old
    assert tokenize_for_run({"rules": rules}, is_private=True).folder == old
    assert tokenize_for_run({"rules": RULES}, is_private=True).folder == new


@pytest.mark.parametrize(
    ("metadata", "text", "resumes"),
    [
        ({"rules": 3, "chat_version": 2}, "question, answer\nQ, a\n", True),
        ({"rules": 3, "chat_version": 2}, "question,answer\nQ,a\n", False),
        ({"rules": 1, "chat_version": 1}, "question,answer\nQ,a\n", True),
        ({"rules": 4}, "question, answer\nQ, a\n", False),
    ],
)
def test_a_run_that_a_later_release_continued_with_its_old_tokens_resumes(
    metadata, text, resumes, tokenize_for_run, tmp_path
):
    (tmp_path / "a.csv").write_text(text)
    batches = PackedBatches(tokenize_for_run(metadata), 2, 48)
    refused = pytest.raises(ValueError, match="documents: saved")
    with pytest.warns(DataWarning, match="tokens differ") if resumes else refused:
        batches.restore(batches.state() | {"documents": ["of other tokens"]})
