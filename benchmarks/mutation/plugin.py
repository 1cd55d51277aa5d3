"""A pytest plugin that runs a list of tests and records their results, times and lines of jdml."""

import faulthandler
import json
import math
import os
import sys
import time
from collections import defaultdict
from collections.abc import Generator
from pathlib import Path
from types import CodeType

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--only", type=Path, help="file with the ids of the tests to run, in order")
    parser.addoption("--record", type=Path, help="folder for one line of JSON per test")
    parser.addoption("--lines", action="store_true", help="also record the executed lines")
    parser.addoption("--session-seconds", type=float, default=math.inf, help="time for all tests")


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(Recorder(config))


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector) -> Generator[None, object, object]:
    """Gives the import of a test file the time limit of a test, because a fault may hang there."""
    if seconds := float(collector.config.getini("faulthandler_timeout")):
        faulthandler.dump_traceback_later(seconds, exit=True)
    try:
        return (yield)
    finally:
        faulthandler.cancel_dump_traceback_later()


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    by_id = {item.nodeid: item for item in items}
    items[:] = [by_id[test] for test in config.option.only.read_text().splitlines()]


class Recorder:
    """Writes one file per process."""

    def __init__(self, config: pytest.Config) -> None:
        self.root = config.rootpath
        self.file = config.option.record / f"{os.getpid()}.jsonl"
        self.lines: dict[str, set[int]] = defaultdict(set)
        self.failed = False
        self.deadline = time.monotonic() + config.option.session_seconds
        if config.option.lines:
            self._watch_lines()

    def _watch_lines(self) -> None:
        """Only jdml's functions report their lines, so JAX traces at its usual speed."""
        monitoring, package = sys.monitoring, str(self.root / "jdml")
        tool, events = monitoring.COVERAGE_ID, monitoring.events

        def started(code: CodeType, offset: int) -> object:
            if code.co_filename.startswith(package):
                monitoring.set_local_events(tool, code, events.LINE)
            return monitoring.DISABLE

        def executed(code: CodeType, line: int) -> None:
            self.lines[code.co_filename].add(line)

        monitoring.use_tool_id(tool, "mutation")
        monitoring.register_callback(tool, events.PY_START, started)
        monitoring.register_callback(tool, events.LINE, executed)
        monitoring.set_events(tool, events.PY_START)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self.failed |= report.failed

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item: pytest.Item) -> Generator[None, object, object]:
        self.lines, self.failed = defaultdict(set), False
        started = time.monotonic()
        result = yield
        executed, self.lines = self.lines, defaultdict(set)  # other threads may still add lines
        record = {
            "id": item.nodeid,
            "failed": self.failed,
            "seconds": time.monotonic() - started,
            "lines": {
                os.path.relpath(file, self.root): sorted(at) for file, at in executed.items()
            },
        }
        with self.file.open("a") as file:
            print(json.dumps(record), file=file)
        if time.monotonic() > self.deadline:
            pytest.exit("no time is left", returncode=0)
        return result
