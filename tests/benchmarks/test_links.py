"""The bytes that the kernel counts agree with the library's formulas."""

import json

import pytest

from benchmarks.communication import link_limit, links
from benchmarks.communication.links_picture import draw
from tests.benchmarks.tables import printed_rows

# Ethernet, IP and TCP headers take 66 of every 1514 bytes, and one acknowledgment for every two
# packets takes another header. The two barriers around a round send a few small messages to every
# other worker.
FRAMING = 1.07
BARRIER_BYTES = 3000


def measure(out, num_workers: int, side: int, methods: tuple[str, ...]):
    file = out / "links.json"
    links.main(
        links.Options(
            num_workers, None, side, num_rounds=3, num_warm_up=1, methods=methods, json=file
        )
    )
    return {
        name: links.Measured(**x) for name, x in json.loads(file.read_text())["measured"].items()
    }


def assert_sent(measured, share: float, num_workers: int, num_elements: int) -> None:
    """Compares the bytes; ``share`` is the number of bytes per element, of which a worker sends
    2·(n-1)/n."""
    formula = 2 * (num_workers - 1) / num_workers * share * num_elements
    assert formula <= measured.sent_bytes <= FRAMING * formula + BARRIER_BYTES * num_workers


@pytest.mark.slow
@pytest.mark.peers
def test_pytorch_takes_turns_in_the_same_namespaces(network, tmp_path):
    side = 128
    measured = measure(tmp_path, 2, side, ("exact", *links.THEIRS))
    num_elements = 4 * side**2
    for name, share in {"all_reduce": 4, "f32": 4, "fp16": 2, "bf16": 2}.items():
        assert_sent(measured[f"torch {name}"], share, 2, num_elements)
    # In an all-gather, each of n workers sends its bytes to n - 1 others.
    assert_sent(measured["torch int8 per tensor"], 1, 2, num_elements)
    assert_sent(measured["torch int8 per 512"], 1 + 8 / 512, 2, num_elements)
    # Four matrices, each with two factors of rank 4.
    assert_sent(measured["torch PowerSGD 4"], 4, 2, 4 * 2 * side * 4)
    assert measured["torch f32"].relative_error < 1e-6
    assert measured["torch bf16"].relative_error < 1e-2


@pytest.mark.slow
def test_no_exchange_is_faster_than_its_link(network, capsys):
    options = link_limit.Options(
        (2,), 20.0, (512,), ("sockets", "int8"), steps=(), num_rounds=1, seconds=0
    )
    link_limit.main(options)
    ratios = [float(ratio) for _, ratio in printed_rows(capsys.readouterr().out)]
    assert len(ratios) == 2
    assert min(ratios) > 0.9  # the rate limit lets the first 64 KiB of a megabyte pass at once


def test_targets_are_judged_by_the_rows_that_were_measured():
    def row(sent: float, seconds: float) -> links.Measured:
        return links.Measured(sent, seconds, 0.0)

    measured = {"exact": row(100, 1.1), "torch all_reduce": row(100, 1.0), "int8": row(25.4, 0.3)}
    ((line, met),) = links.verdicts(measured)
    assert met
    assert "0.254" in line
    ((line, met),) = links.verdicts(measured | {"int8": row(25.4, 0.33)})
    assert not met
    assert "MISSED" in line
    assert not links.verdicts({"exact": row(100, 1.1), "int8": row(25.4, 0.3)})


@pytest.mark.slow
def test_the_picture_has_a_row_for_each_method(tmp_path):
    pytest.importorskip("matplotlib")
    measured = {
        "exact": links.Measured(1e6, 1.0, 0.0, predicted=0.9),
        "torch f32": links.Measured(1e6, 1.0, 0.0),
    }
    small, large = tmp_path / "small.png", tmp_path / "large.png"
    draw(dict(list(measured.items())[:1]), "one", small)
    draw(measured, "two", large)
    heights = [int.from_bytes(path.read_bytes()[20:24], "big") for path in (small, large)]
    assert heights[0] < heights[1]


def test_an_unknown_method_is_refused_before_anything_starts():
    with pytest.raises(ValueError, match=r"int9.*expected one of"):
        links.runnable(links.Options(methods=("int9",)))
