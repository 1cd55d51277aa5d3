"""Meshes on TPU slices, of devices that only have a chip's attributes."""

import dataclasses

import numpy as np
import pytest

from jdml.cli.check.report import all_checks
from jdml.compiler.costs.chips.topology import parse_topology
from jdml.compiler.costs.layout import Layout, find_size_conflict
from jdml.compiler.planning.mesh import build_mesh, resolve_mesh
from jdml.sharding import make_mesh


@dataclasses.dataclass(frozen=True)
class Chip:
    id: int
    slice_index: int
    coords: tuple[int, int, int]
    core_on_chip: int = 0
    process_index: int = 0
    platform: str = "tpu"
    device_kind: str = "TPU v5 lite"

    def memory_stats(self):
        return {"bytes_limit": 16e9}


def make_slices(num_slices):
    """Returns the chips of slices of 2 × 2."""
    return [Chip(i, i // 4, (i % 2, i // 2 % 2, 0)) for i in range(4 * num_slices)]


def list_spanning_axes(mesh):
    slices = np.vectorize(lambda chip: chip.slice_index)(mesh.devices)
    return [axis for dim, axis in enumerate(mesh.axis_names) if np.diff(slices, axis=dim).any()]


@pytest.mark.parametrize(
    ("num_slices", "batch", "layout", "axes"),
    [
        (2, 8, Layout(data=2, fsdp=4), ["data"]),
        (2, 7, Layout(model=8), ["model"]),
        (2, 7, Layout(seq=2, model=4), ["seq"]),
        (4, 6, Layout(data=2, model=8), ["data", "model"]),
    ],
)
def test_inner_axes_span_slices_only_if_these_do_not_divide_the_batch(
    num_slices, batch, layout, axes
):
    topology = parse_topology(f"{num_slices}*v5e:2x2")
    assert find_size_conflict(layout, topology, batch) is None
    assert list_spanning_axes(build_mesh(layout.sizes, make_slices(num_slices))) == axes
    assert list(layout.crossing(topology)) == axes
    assert (find_size_conflict(layout, topology, 8) is None) == (axes == ["data"])


@pytest.mark.parametrize("axis", ["fsdp", "model"])
def test_given_sizes_that_would_span_slices_get_the_mesh_that_does(axis):
    with pytest.raises(ValueError, match=rf"{axis}=8 does not suit 2 TPU .*dcn={{'{axis}': 2}}"):
        resolve_mesh({"data": -1, axis: 8}, make_slices(2))


def test_stages_span_slices_if_no_devices_remain_for_data():
    mesh = resolve_mesh({"data": -1, "stage": 2, "fsdp": 4}, make_slices(2))
    assert list_spanning_axes(mesh) == ["stage"]


def test_chips_that_are_no_block_of_their_slice_are_refused():
    assert resolve_mesh({"data": 2}, make_slices(1)).size == 2
    with pytest.raises(ValueError, match=r"3 TPU devices \(ids 0, 1, 2\).*rectangular block"):
        resolve_mesh({"data": 3}, make_slices(1))
    with pytest.raises(ValueError, match="rectangular block"):
        make_mesh({"data": 2}, devices=make_slices(1)[1:3])


def test_jdml_check_has_the_same_checks_on_two_slices(tmp_path):
    one, two = (all_checks(make_slices(count), "float32", tmp_path) for count in (1, 2))
    assert [check.name for check in two] == [check.name for check in one]
