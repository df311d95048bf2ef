"""The cause of a failed start, from output in the formats of vLLM's source and bug reports."""

import pytest

from kvstore.serving.replica.engine_output import OutputSummary, failure_cause

CAUSE = "ValueError: the KV cache needs 10 GiB"
SERVER = (
    "RuntimeError: Engine core initialization failed. See root cause above. "
    "Failed core proc(s): {'EngineCore': -9}"
)
WORKER = "Exception: WorkerProc initialization failed. See stack trace for root cause."
LEAK = "resource_tracker.py:224: UserWarning: 2 leaked objects\n  warnings.warn(\n"

PREFIXES = [
    "(Worker_TP0 pid=8) ERROR 01-01 00:00:00 [core.py:1] ",
    "ERROR 01-01 00:00:00 [core.py:1] ",
    "\x1b[0;36m(VllmWorker rank=0 pid=8)\x1b[0;0m \x1b[31mERROR\x1b[0m 01-01 00:00:00 [a/b.py:1] ",
]


def traceback(exception):
    frames = '  File "a.py", line 1, in load\n    raise RuntimeError(\n'
    return f"Traceback (most recent call last):\n{frames}{exception}\n"


def logged(heading, exception, prefix=PREFIXES[0]):
    lines = f"{heading}\n{traceback(exception)}".splitlines()
    return "".join(f"{prefix}{line}\r\n" for line in lines)


def cause_of(stdout, stderr):
    summaries = OutputSummary(), OutputSummary()
    for summary, text in zip(summaries, (stdout, stderr), strict=True):
        data = text.encode()
        for at in range(0, len(data), 37):
            summary.feed(data[at : at + 37])
    return failure_cause(*summaries)


@pytest.mark.parametrize("prefix", PREFIXES)
def test_the_first_worker_that_fails_has_the_cause(prefix):
    log = logged("Cannot load a plugin", "ImportError: harmless", prefix)
    log += logged("WorkerProc failed to start.", CAUSE, prefix)
    log += logged("WorkerProc failed to start.", "BrokenPipeError: a consequence", prefix)
    log += logged("EngineCore failed to start.", WORKER, prefix)
    errors = f"Process EngineCore:\n{traceback(WORKER)}{traceback(SERVER)}{LEAK}"
    assert cause_of(log, errors) == CAUSE
    assert cause_of("", log + errors) == CAUSE, "the log is on stderr"
    assert cause_of(log + errors, "") == CAUSE, "a container's terminal joins the streams"


@pytest.mark.parametrize("prefix", ["", "(EngineCore_DP0 pid=7) "])
@pytest.mark.parametrize("cause", [CAUSE, "AssertionError", "torch._dynamo.exc.Unsupported: op"])
def test_stderr_alone_has_the_exception_of_the_core(prefix, cause):
    errors = "Loading  50%\r" + logged("Process EngineCore_DP0:", cause, prefix)
    errors += logged("Exception ignored in: __del__", "AttributeError: a consequence", prefix)
    assert cause_of("", errors + traceback(SERVER) + LEAK) == cause


def test_a_handled_exception_is_not_the_cause():
    log = logged("EngineCore failed to start.", "KeyError: 0")
    log += logged("\nDuring handling of the above exception, another exception occurred:\n", CAUSE)
    assert cause_of(log, traceback(SERVER)) == CAUSE


def test_a_killed_core_is_reported_with_its_exit_status():
    assert cause_of("", traceback(SERVER) + LEAK) == SERVER
    said = cause_of(logged("Another heading", CAUSE), traceback(SERVER))
    assert said == f"{SERVER}; last exception in the log: {CAUSE}"


def test_an_invalid_setting_is_reported_with_its_whole_message():
    error = "pydantic_core.ValidationError: 1 error\n  max_model_len is too large\n    See the docs"
    assert cause_of("", traceback(error)) == " ".join(error.split())


@pytest.mark.parametrize("rest", ["\nUpdate Transformers.\n    For further information\n", LEAK])
def test_later_lines_do_not_hide_an_exception_of_the_server(rest):
    error = "pydantic_core.ValidationError: 1 error\n  Value error, unknown architecture"
    assert "unknown architecture" in cause_of("", traceback(error) + rest)


def test_other_engines_are_reported_with_the_last_line_of_stderr():
    assert cause_of("bye\n", "loading\nno such file\n\n") == "no such file"
    assert cause_of("", "") == ""
    assert len(cause_of("", "ValueError: " + "x" * 9_000 + "\n" + "  more\n" * 500)) <= 600
