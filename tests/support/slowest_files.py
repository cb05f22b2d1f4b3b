"""Lists the slowest test files below the slowest tests that pytest's `--durations N` lists."""

import collections

import pytest


@pytest.hookimpl(trylast=True)
def pytest_terminal_summary(terminalreporter, config):
    if config.option.durations is None:
        return
    seconds = collections.Counter()
    for reports in terminalreporter.stats.values():
        for report in reports:
            if isinstance(report, pytest.TestReport):  # one each for the setup, the call and the teardown
                seconds[report.nodeid.partition("::")[0]] += report.duration
    terminalreporter.write_sep("=", f"slowest test files, of {seconds.total():.0f}s in all processes")
    for file, total in seconds.most_common(config.option.durations or None):
        terminalreporter.write_line(f"{total:.2f}s {file}")
