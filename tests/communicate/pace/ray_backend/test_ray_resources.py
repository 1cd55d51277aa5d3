"""What Ray's processes may use: each worker its own GPUs, and a local session only loopback."""

import contextlib
import os
import subprocess
import sys
import types

import pytest

from jdml.communicate.pace import Rule, add, asynchronous
from jdml.communicate.pace.ray_backend import ray_server, run_ray
from jdml.communicate.pace.ray_backend.session import (
    ENVIRONMENT,
    LOOPBACK,
    forks_expected,
    import_ray,
)
from jdml.communicate.pace.ray_backend.worker_handle import with_gpus
from tests.communicate.pace.problems import start
from tests.communicate.pace.ray_backend.tasks import NotingGpus
from tests.support.environment import restoring_environment


def nodes(*gpus):
    lost = {"Alive": False, "Resources": {"GPU": 8.0}}
    return [lost, *({"Alive": True, "Resources": {"GPU": float(n)} if n else {}} for n in gpus)]


@pytest.mark.parametrize(
    ("gpus", "num_workers", "each"),
    [
        ((8,), 8, 1),
        ((8,), 3, 2),
        ((8, 8), 2, 8),
        ((8, 8, 0), 3, 4),
        ((2,), 5, 0.3333),
        ((0,), 2, None),
    ],
)
def test_the_part_of_each_worker(gpus, num_workers, each):
    assert with_gpus({}, nodes(*gpus), num_workers).get("num_gpus") == each


def test_the_options_of_the_user_stay():
    group = types.SimpleNamespace(placement_group="group")
    for options in ({"num_gpus": 0}, {"num_gpus": 2}, {"scheduling_strategy": group}):
        assert with_gpus(options, nodes(8), 2) == options
    shared = with_gpus({"runtime_env": {"env_vars": {"A": "b"}}}, nodes(1), 2)
    assert shared["runtime_env"]["env_vars"] == {"A": "b", "XLA_PYTHON_CLIENT_PREALLOCATE": "false"}


@pytest.fixture
def installed():
    try:
        return import_ray()
    except ImportError as error:
        pytest.skip(str(error))


@pytest.mark.slow
def test_workers_see_the_gpus_that_ray_has_reserved(installed, tmp_path):
    with restoring_environment(**ENVIRONMENT), contextlib.ExitStack() as stack:
        os.environ.pop("CUDA_VISIBLE_DEVICES", None)
        stack.enter_context(forks_expected())
        stack.callback(installed.shutdown)
        installed.init(
            address="local",
            num_cpus=1,
            num_gpus=2,  # Ray only counts them
            object_store_memory=100_000_000,
            include_dashboard=False,
            log_to_driver=False,
            _node_ip_address=LOOPBACK,
        )
        server = ray_server(start(), Rule(asynchronous(), add(0.5)), 3)
        run_ray(server, NotingGpus(tmp_path), num_versions=3)
    seen = [file.read_text() for file in tmp_path.iterdir()]
    assert (len(seen), set(seen)) == (3, {"0 false", "1 false"})


@pytest.mark.slow
@pytest.mark.usefixtures("installed")
@pytest.mark.parametrize("advice", [{}, {"RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0"}])
def test_ray_imported_first_is_refused_before_it_starts_and_the_advice_works(advice):
    if sys.platform != "linux":
        pytest.skip("elsewhere Ray stays on the loopback interface by default")
    program = (
        "import ray\n"
        "from jdml.communicate.pace.ray_backend import local_session\n"
        "ray.init = lambda **_: print('starts')\n"
        "with local_session(1): pass"
    )
    environment = {k: v for k, v in os.environ.items() if k not in ENVIRONMENT} | advice
    done = subprocess.run(
        [sys.executable, "-c", program], env=environment, capture_output=True, text=True
    )
    assert done.stdout == ("starts\n" if advice else "")
    assert ("RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER=0" in done.stderr) == (not advice)
