"""`make lint` refuses tasks that are started without `kvstore.common.tasks` or a task group."""

import pytest

from scripts.check_tasks import ADVICE, bare_task_lines, main


@pytest.mark.parametrize(
    "source",
    [
        "asyncio.create_task(work())",
        "asyncio.ensure_future(work())",
        "asyncio.Task(work())",
        "Task(work())",
        "self._loop.create_task(work())",
        "asyncio.get_running_loop().create_task(work())",
        "map(asyncio.create_task, jobs)",
        "from asyncio import create_task as spawn",
        "group = asyncio.TaskGroup(); loop.create_task(work())",
    ],
)
def test_a_bare_task_is_refused(source):
    assert bare_task_lines(source) == [1]


@pytest.mark.parametrize(
    "source",
    [
        "task: asyncio.Task[None] = start_logged(work(), 'create_task')",
        "async with asyncio.TaskGroup() as group: group.create_task(work())",
        "self._tasks = asyncio.TaskGroup(); self._tasks.create_task(work())",
        "group: Final = TaskGroup(); group.create_task(work())",
    ],
)
def test_task_groups_and_annotations_are_allowed(source):
    assert bare_task_lines(source) == []


def test_only_the_module_of_tasks_is_exempt(tmp_path, capsys):
    def write(name):
        path = tmp_path / "kvstore" / name
        path.parent.mkdir(parents=True)
        path.write_text("import asyncio\nasyncio.create_task(work())\n")

    write("common/tasks.py")
    assert main(tmp_path / "kvstore") == 0
    write("node/tasks.py")
    assert main(tmp_path / "kvstore") == 1
    assert capsys.readouterr().out.endswith(f"tasks.py:2: {ADVICE}\n")
