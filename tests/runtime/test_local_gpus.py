"""Processes of one machine get different GPUs; threads and a stand-in for the driver show it."""

import ctypes
import threading
import types
from concurrent.futures import ThreadPoolExecutor

import pytest

from jdml.runtime import cluster
from tests.runtime.coordinator import Store

CUDA, ROCM = "jax_cuda_visible_devices", "jax_rocm_visible_devices"


class Driver:
    """NVIDIA's driver library with a GPU for each letter."""

    def __init__(self, letters):
        self.cuInit = lambda flags: 0 if letters else 100
        self.cuDeviceGetCount = lambda count: setattr(count._obj, "value", len(letters))
        self.cuDeviceGet = lambda device, number: setattr(device._obj, "value", number)
        self.cuDeviceGetUuid_v2 = lambda uuid, device: setattr(
            uuid, "value", letters[device.value].encode()
        )


@pytest.fixture
def divided(monkeypatch):
    """``(host, GPUs, chosen ones)`` of each process -> the GPUs that each then opens."""
    here = threading.local()

    class Config:
        values = property(lambda _: here.settings)

        def update(self, name, value):
            here.settings[name] = value

    monkeypatch.setattr(cluster, "jax", types.SimpleNamespace(config=Config()))
    monkeypatch.setattr(cluster.socket, "gethostname", lambda: here.host)
    monkeypatch.setattr(ctypes, "CDLL", lambda name: Driver(here.gpus))

    def call(*processes):
        store = Store(len(processes))

        def process(number):
            here.host, here.gpus, chosen = processes[number]
            here.settings = {CUDA: chosen, ROCM: chosen}
            cluster.divide_gpus(store, number, 30, cpus_alone=False)
            return here.settings[CUDA]

        with ThreadPoolExecutor(len(processes)) as pool:
            return list(pool.map(process, range(len(processes))))

    return call


def test_the_processes_of_each_machine_get_equal_parts(divided):
    one, two = ("one", "abcd", "all"), ("two", "ef", "all")
    assert divided(one, two, two, one) == ["0,1", "0", "1", "2,3"]
    assert divided(one, two) == ["all", "all"]


def test_the_gpus_decide_and_not_the_host_names(divided):
    assert divided(("pod", "ab", "all"), ("pod", "cd", "all")) == ["all", "all"]
    assert divided(("one", "ab", "all"), ("two", "ab", "all")) == ["0", "1"]


def test_chosen_gpus_stay_and_uncounted_ones_go_one_by_one(divided):
    uncounted = ("two", "", "all")
    assert divided(("one", "abcd", "3"), uncounted, uncounted) == ["3", "0", "1"]


@pytest.mark.parametrize("gpus", ["a", "abc"])
def test_gpus_that_cannot_be_divided(divided, gpus):
    with pytest.raises(ValueError, match=rf"2 processes on one see the same {len(gpus)} GPUs"):
        divided(*[("one", gpus, "all")] * 2)
