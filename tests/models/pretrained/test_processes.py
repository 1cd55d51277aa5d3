"""Two processes read one model, each of them its part, and write it together."""

import os
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[3]

PROGRAM = """
    import functools, sys
    import jax
    jax.config.update("jax_platforms", "cpu")
    jax.config.update("jax_num_cpu_devices", 2)
    from jdml.sharding import initialize, make_mesh, presets
    initialize()
    import numpy as np
    from flax import nnx
    from etils import epath
    from jdml.weight_files.write_arrays import fetched_tensor, write_safetensors
    from jdml.models import TransformerConfig, load_pretrained, save_pretrained
    from jdml.weight_files import safetensors
    from jdml.models.pretrained.families import FAMILIES
    from jdml.models.pretrained.to_hf_config import write_config
    import json

    def held():
        text = open("/proc/self/status").read()
        return int(text.partition("VmHWM:")[2].split()[0]) * 1024

    folder = epath.Path(sys.argv[1])
    config = TransformerConfig(vocab_size=8000, num_layers=16, embed_dim=512, mlp_dim=1536,
                               num_heads=8, num_kv_heads=8, head_dim=64)
    tensors = {}
    if jax.process_index() == 0:
        family, raw = write_config(config)
        (folder / "config.json").write_text(json.dumps(raw))
        shapes = {name: stored.shape for stored in FAMILIES[family].tensors(config).values()
                  for name in stored.names.values()}
        draws = np.random.default_rng(0)
        tensors = {name: fetched_tensor(s, "f4", functools.partial(draws.normal, size=s))
                   for name, s in shapes.items()}
    write_safetensors(folder / "model.safetensors", tensors, {})
    mesh = make_mesh({"fsdp": 4})
    before = held()
    model = load_pretrained(folder, mesh, presets.fsdp(data=None))
    arrays = jax.tree.leaves(nnx.state(model))
    own = sum(shard.data.nbytes for x in arrays for shard in x.addressable_shards)
    total, largest = 4 * config.num_params, 4 * 8000 * 512
    assert own < 0.51 * total, (own, total)
    peak = held() - before
    assert peak < own + largest + 10e6, (peak, own, largest)  # 10 MB are Python's own
    save_pretrained(model, folder / "out")
    if jax.process_index() == 0:
        files = [folder / x / "model.safetensors" for x in ("", "out")]
        headers = [safetensors.read_header(file) for file in files]
        assert headers[0].keys() == headers[1].keys()
        for name, entry in headers[0].items():
            shape, parts = entry.shape, []
            for file, header in zip(files, headers):
                with file.open("rb") as data:
                    whole = tuple(slice(0, n) for n in shape)
                    parts.append(safetensors.read_slice(data, header[name], shape, whole))
            assert np.array_equal(*parts), name
    print("fine", before, peak, own, largest)
"""


@pytest.mark.slow
def test_each_reads_and_holds_its_part_and_a_tensor(tmp_path):
    script = tmp_path / "script.py"
    script.write_text(textwrap.dedent(PROGRAM))
    done = subprocess.run(
        [sys.executable, "-m", "jdml", "launch", "-n", "2", "--", str(script), str(tmp_path)],
        cwd=ROOT,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
        timeout=300,
        check=False,
    )
    assert done.returncode == 0, done.stderr[-4000:] + done.stdout[-2000:]
    assert done.stdout.count("fine") == 2
