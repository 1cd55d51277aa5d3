"""The limits of the JSON reader are exact: it counts no bracket inside a string."""

import json
import random

import pytest

from jdml.runtime import bounded_json


@pytest.mark.parametrize("seed", range(3))
def test_only_what_passes_the_depth_is_refused(seed):
    rng = random.Random(seed)
    for depth in (bounded_json.MAX_DEPTH, bounded_json.MAX_DEPTH + 1):
        value = None
        for _ in range(depth):
            text = "".join(rng.choices('\\\\""[]{}é\n', k=rng.randrange(6)))
            value = rng.choice([[text, value], {text: value}])
        data = json.dumps(value, ensure_ascii=seed == 0)
        if depth == bounded_json.MAX_DEPTH:
            assert bounded_json.parse(data, "here") == value
        else:
            with pytest.raises(ValueError, match=r"^here: nested too deeply; .* 128 levels"):
                bounded_json.parse(data, "here")


def test_a_file_is_read_up_to_the_limits(tmp_path, monkeypatch):
    monkeypatch.setattr(bounded_json, "MAX_BYTES", 1000)
    monkeypatch.setattr(bounded_json, "MAX_CONTAINERS", 200)
    file = tmp_path / "a.json"
    file.write_text(json.dumps([[]] * 199).ljust(1000))
    assert bounded_json.read(file) == [[]] * 199
    file.write_text("[]", "utf-8-sig")
    assert bounded_json.read(file) == []
    refused = {
        b"[]".ljust(1001): "too large; .* 1,000 bytes",
        json.dumps([[]] * 200).encode(): "too large; .* 200 lists and objects",
        b"[1,": "not valid JSON",
        b'"\xff"': "not valid JSON",
    }
    for data, message in refused.items():
        file.write_bytes(data)
        with pytest.raises(ValueError, match=rf"a\.json: {message}"):
            bounded_json.read(file)
    with pytest.raises(ValueError, match="too large"):
        bounded_json.read("/dev/zero")
