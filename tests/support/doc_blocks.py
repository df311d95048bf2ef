"""Finds the blocks of code in a page of the manual, and runs them as they are pasted."""

import codeop
import io
import re
import subprocess
from collections import Counter
from contextlib import redirect_stdout
from doctest import ELLIPSIS, NORMALIZE_WHITESPACE, Example, OutputChecker

import kvstore
from tests.support.paths import ROOT
from tests.support.waiting import WAIT_S

BLOCK = re.compile(
    r"^```(?P<kind>python|bash)\n(?P<source>.*?)^```\n(?:\s*^```text\n(?P<output>.*?)^```\n)?",
    re.MULTILINE | re.DOTALL,
)

CURL_WITH_STATUS = (
    "curl() { command curl --write-out '%{stderr}HTTP status %{http_code}\\n' \"$@\"; }\n"
)
"""curl exits with 0 after an HTTP error."""


def run_page(page, cluster):
    """Run all blocks of a page in a new session, and close its clients."""
    blocks = list(BLOCK.finditer((ROOT / page).read_text()))
    assert blocks
    session = {"__name__": "__main__"}
    try:
        run(blocks, cluster, session)
    finally:
        for client in (each for each in session.values() if isinstance(each, kvstore.Client)):
            client.close()


def run(blocks, cluster, session):
    for block in blocks:
        source = with_ports_of(cluster, block["source"])
        if block["kind"] == "python":
            printed = in_python(source, session)
        else:
            printed = in_bash(source, block["output"] or "")
        if block["output"] is not None:
            assert_prints(printed, block["output"])


def with_ports_of(cluster, source):
    """The block, with the test's nodes and folder in place of those that the page names."""
    source = source.replace("/backups/ringkv", "backups/ringkv")
    for number, node in enumerate(cluster.nodes, 1):
        source = source.replace(f"127.0.0.1:740{number}", node.address)
        source = source.replace(f"127.0.0.1:840{number}", f"127.0.0.1:{node.http_port}")
    return source


def in_python(source, session):
    assert_can_be_pasted(source)
    with redirect_stdout(io.StringIO()) as printed:
        exec(compile(source, "block", "exec", dont_inherit=True), session)
    return printed.getvalue()


def assert_can_be_pasted(source):
    """Python's prompt ends a statement at a blank line, and wants one behind each `for`."""
    statement = []
    for line in [*source.splitlines(), ""]:
        statement.append(line)
        if codeop.compile_command("\n".join(statement)) is not None:
            statement = []
    assert not statement


def in_bash(source, shown):
    """Run a block. Its HTTP errors must be those in ``shown``, the output that the page has."""
    command = ["bash", "-euo", "pipefail", "-c", CURL_WITH_STATUS + source]
    done = subprocess.run(command, capture_output=True, text=True, timeout=WAIT_S)
    assert done.returncode == 0, done.stdout + done.stderr
    errors = re.findall(r"HTTP status ([45]\d\d)", done.stderr)
    expected = re.findall(r'"status": ?([45]\d\d)', shown)
    assert Counter(errors) <= Counter(expected), f"HTTP errors {errors} in:\n{source}{done.stdout}"
    return done.stdout


def assert_prints(printed, output):
    flags = ELLIPSIS | NORMALIZE_WHITESPACE
    checker = OutputChecker()
    difference = checker.output_difference(Example("", output), printed, flags)
    assert checker.check_output(output, printed, flags), difference
