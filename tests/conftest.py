"""Sets the number of simulated devices and the compilation cache for all tests."""

import atexit
import fcntl
import gc
import itertools
import os
import shlex
import sys
import warnings
import weakref
from collections import Counter
from pathlib import Path

import jax
import pytest
from jax.experimental.compilation_cache import compilation_cache

from tests.support import short_set
from tests.support.clouds import NOWHERE
from tests.support.compiling import assert_no_full_rematerialization, compiling_lightly
from tests.support.marks import (
    cover_each_value,
    default_seed,
    expects_idle_axis,
    leave_to_the_slow,
    sample_slow,
)

# The objects that imports create are never collected; checking them repeatedly takes a tenth of the
# time.
gc.disable()

# Warnings are errors in the tests, except those that dependencies cause during their import.
# Therefore these are imported here.
with warnings.catch_warnings():
    warnings.simplefilter("ignore")
    import flax.linen
    import flax.nnx  # noqa: F401
    import optax  # noqa: F401
    import orbax.checkpoint  # noqa: F401

NUM_DEVICES = 8
SHORT_SET = short_set.read_entries()
TESTS_OF_EXAMPLES = (
    "tests/experiments/",
    "tests/test_docs.py",
    "tests/test_examples.py",
    "tests/test_method_pages.py",
    "tests/test_readme.py",
    "tests/test_tutorials.py",
)

os.environ.update(NOWHERE)  # no test can reach a cloud, whatever path it uses

# LLVM compiles each program in one part instead of up to 32 parallel ones, because the tests
# already use all cores. JAX reads this when it compiles the first program.
os.environ["XLA_FLAGS"] = (
    os.environ.get("XLA_FLAGS", "") + " --xla_cpu_parallel_codegen_split_count=1"
)

# If eight devices factorize matrices at the same time, each with its own thread pool, a QR of 512 ×
# 512 can take minutes. SciPy reads this when it is first needed, which is later.
os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")

jax.config.update("jax_platforms", os.environ.get("JAX_PLATFORMS", "cpu"))
jax.config.update("jax_num_cpu_devices", NUM_DEVICES)
# Commands that tests start inherit the variable; without it they would write to the home folder.
os.environ.setdefault("JAX_COMPILATION_CACHE_DIR", str(Path(__file__).parent.parent / ".cache/jax"))
jax.config.update("jax_compilation_cache_dir", os.environ["JAX_COMPILATION_CACHE_DIR"])
jax.config.update("jax_persistent_cache_min_compile_time_secs", 0.0)
os.environ["JDML_STORE_PLANS"] = "0"  # A plan from an earlier test would skip the search.
# Skips most of LLVM's optimizations, but not XLA's passes, because most tests compile many programs
# that run for milliseconds.
jax.config.update("jax_disable_most_optimizations", True)
os.environ["JAX_DISABLE_MOST_OPTIMIZATIONS"] = "1"  # for the processes that tests start


# By default, a process on Linux may have 65,530 memory maps, and is killed if it needs more. A
# compiled program takes three for each part that LLVM compiles. With this number of maps, the
# programs take about 2 GB.
NUM_MAPS = 20_000
MAPS = Path("/proc/self/maps")
_tests = itertools.count(1)


def pytest_addoption(parser):
    parser.addoption(
        "--short", action="store_true", help=f"without a path, run only {short_set.LIST}"
    )
    parser.addoption(
        "--slow-cases", type=int, help="run only so many slow cases of each parametrized test"
    )
    parser.addoption(
        "--slow-share",
        type=float,
        default=1.0,
        help="run only this share of a file's slow tests",
    )
    parser.addoption(
        "--slow-seed",
        default=os.environ.get("JDML_SLOW_SEED"),
        help="seed of the sample of slow tests (default: $JDML_SLOW_SEED, or the current commit)",
    )


def is_sampling(config):
    return config.option.slow_share < 1 or config.option.slow_cases is not None


def runs_short_set(config):
    return config.option.short and config.args_source != pytest.Config.ArgsSource.ARGS


def pytest_configure(config):
    if runs_short_set(config):
        if missing := short_set.find_missing(SHORT_SET):
            raise pytest.UsageError(short_set.describe_stale(missing))
        # Importing all test files would take a minute.
        config.args = list(dict.fromkeys(map(short_set.path_of, SHORT_SET)))
        config.option.loadscopereorder = False  # the list begins with the longest files
    # xdist would start the files with the fewest tests last, but a single slow test of a whole run
    # can take minutes, in which the other processes would have nothing left to do.
    if config.option.markexpr.startswith("slow"):
        config.option.loadscopereorder = False
    if hasattr(config, "workerinput"):
        # Freeing thousands of programs at exit takes seconds, and a worker of xdist has sent its
        # results by then. Exit handlers that tests register later, such as Ray's, still run.
        atexit.register(os._exit, 0)
        config.option.slow_seed = config.workerinput["slow_seed"]
    elif is_sampling(config) and not config.option.slow_seed:
        config.option.slow_seed = default_seed(config.rootpath)
    config.addinivalue_line(
        "markers", "quick(*ids): cases of a parametrized test that are not slow; all others are"
    )
    config.addinivalue_line(
        "markers", "core: a central comparison; every sample of the slow tests has a case of it"
    )


@pytest.hookimpl(optionalhook=True)
def pytest_configure_node(node):
    """Sends the seed to each worker of xdist, because all must collect the same tests."""
    node.workerinput["slow_seed"] = node.config.option.slow_seed


def describe_sample(config):
    option = config.option
    cases = "" if option.slow_cases is None else f" --slow-cases={option.slow_cases}"
    return (
        "slow tests are sampled; to reproduce: "
        f"--slow-share={option.slow_share}{cases} --slow-seed={shlex.quote(option.slow_seed)}"
    )


def pytest_report_header(config):
    return describe_sample(config) if is_sampling(config) else None


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector):
    """Imports a test file, and fails if the short set names a test that the file does not have."""
    if not isinstance(collector, pytest.Module):
        return (yield)
    # One process at a time imports it, so that only the first compiles its bytecode.
    with collector.path.open() as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        report = yield
    stale = short_set.find_stale(SHORT_SET, collector.nodeid, report.result)
    if report.passed and stale:
        report.outcome = "failed"
        report.longrepr = short_set.describe_stale(stale)
    return report


def pytest_collection_finish():
    gc.freeze()
    gc.set_threshold(20_000, 20, 20)
    gc.enable()


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem():
    made = yield
    if isinstance(made, list) and made:
        leave_to_the_slow(made)
        return cover_each_value(made)
    return made


# After -m has selected, so that tests which need another environment take no place in a sample.
@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config, items):
    share, num_cases = config.getoption("slow_share"), config.getoption("slow_cases")
    kept = {
        case
        for _, cases in itertools.groupby(items, key=lambda item: item.path)
        for case in sample_slow(list(cases), share, num_cases, config.option.slow_seed)
    }
    if runs_short_set(config):
        kept = {
            case
            for case in kept
            if any(short_set.selects(entry, case.nodeid) for entry in SHORT_SET)
        }
    config.hook.pytest_deselected(items=[item for item in items if item not in kept])
    items[:] = [item for item in items if item in kept]
    # Tests that only compile for accelerators read single parts of a step, and run none.
    for item in items:
        if item.get_closest_marker("tpu_compile") or item.get_closest_marker("gpu_compile"):
            item.add_marker(expects_idle_axis)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    """Fails an example that makes XLA warn, which it does outside of Python's warnings."""
    report = yield
    if report.when == "call" and report.passed and item.nodeid.startswith(TESTS_OF_EXAMPLES):
        try:
            assert_no_full_rematerialization(report.capstdout + report.capstderr)
        except AssertionError as error:
            report.outcome = "failed"
            report.longrepr = str(error)
    return report


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown():
    """Clears compiled programs before the process runs out of memory maps."""
    result = yield  # a hook and not a fixture, so that patches of the test have been undone
    if next(_tests) % 20 == 0 and MAPS.exists() and MAPS.read_bytes().count(b"\n") > NUM_MAPS:
        jax.clear_caches()
        gc.collect()
    return result


def pytest_terminal_summary(terminalreporter, config):
    """Repeats the sample's seed, and names the files in which a long run has spent its time."""
    if is_sampling(config):
        terminalreporter.line(describe_sample(config))
    seconds = Counter()
    for report in itertools.chain(*terminalreporter.stats.values()):
        if isinstance(report, pytest.TestReport):
            seconds[report.fspath] += report.duration
    if seconds.total() > 120:
        terminalreporter.section(f"slowest files, of {seconds.total():.0f} s in all processes")
        for file, spent in seconds.most_common(5):
            terminalreporter.line(f"{spent:5.0f} s  {file}")


@pytest.fixture(scope="module")
def garbage_collected():
    """Collects a module's garbage at its end, so that its warnings fail no test of another one."""
    yield
    gc.collect()


@pytest.fixture
def one_device():
    """Runs a test outside any mesh."""
    from jdml.sharding import no_mesh

    with no_mesh():
        yield


@pytest.fixture(autouse=True)
def cache_setting_restored():
    """Some commands switch the compilation cache off, which must not slow down later tests."""
    before = jax.config.jax_enable_compilation_cache
    yield
    if jax.config.jax_enable_compilation_cache != before:
        jax.config.update("jax_enable_compilation_cache", before)
        compilation_cache.reset_cache()


@pytest.fixture(autouse=True)
def only_own_arrays(monkeypatch):
    """A Trainer's budget counts the arrays on its devices, but must not those of earlier tests."""
    live_arrays = jax.live_arrays
    earlier = weakref.WeakValueDictionary({id(x): x for x in live_arrays()})
    monkeypatch.setattr(
        jax, "live_arrays", lambda: [x for x in live_arrays() if id(x) not in earlier]
    )


@pytest.fixture(autouse=True)
def compiling_for_tpu(request, monkeypatch, cache_setting_restored):
    """Prepares tests that are marked ``tpu_compile``; has no effect on others."""
    if request.node.get_closest_marker("tpu_compile") is None:
        yield
        return
    for name, value in {
        "TPU_SKIP_MDS_QUERY": "1",
        "TPU_WORKER_HOSTNAMES": "localhost",
        # By default libtpu allows only one process at a time, but compiling needs no device.
        "ALLOW_MULTIPLE_LIBTPU_LOAD": "1",
    }.items():
        monkeypatch.setenv(name, value)
    # A program that was compiled without its device can be written to the cache, but not read.
    jax.config.update("jax_enable_compilation_cache", False)
    compilation_cache.reset_cache()  # JAX reads the setting only once
    with compiling_lightly(False):
        yield


@pytest.fixture(autouse=True)
def like_a_script_of_its_own():
    """A run that one test has stopped must not end the next test's ``fit``.

    Nor may the next test's checkpoints be described by the workers of an earlier one.
    """
    yield
    if stopped := sys.modules.get("jdml.runtime.stopped_runs"):
        stopped.unacknowledged.clear()
    if worker_states := sys.modules.get("jdml.train.saving.worker_states"):
        worker_states._registry.clear()
