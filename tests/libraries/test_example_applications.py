"""The link board and the LangGraph checkpointer of `examples/`, in a directory and on 3 nodes."""

import asyncio
import base64
import operator
import random
import runpy
from typing import Annotated, TypedDict

import pytest

import kvstore
from tests.support.cluster_processes import with_long_timeout
from tests.support.earlier_release import RELEASE_0_7, unpack
from tests.support.waiting import WAIT_S, wait_for

pytestmark = [
    pytest.mark.libraries,
    pytest.mark.filterwarnings("default"),
    pytest.mark.xdist_group("example applications"),
]


@pytest.fixture(scope="module", params=["directory", "cluster"])
def url(request, tmp_path_factory):
    if request.param == "cluster":
        yield with_long_timeout(request.getfixturevalue("cluster").url)
        return
    directory = tmp_path_factory.mktemp("store")
    with kvstore.open(directory, shared=True, timeout=WAIT_S) as db:
        db.count()  # the connection keeps the owner process running
        yield f"kv+file://{directory}?timeout={WAIT_S:g}"
    wait_for(lambda: not (directory / "PID").exists(), "the owner has exited")


@pytest.fixture
async def db(url, monkeypatch):
    monkeypatch.setenv("KVSTORE_URL", url)
    async with kvstore.connect_async() as client:
        await client.delete_prefix("", all=True)
        yield client


@pytest.fixture
async def web(db):
    from httpx2 import ASGITransport, AsyncClient

    from examples.link_board import app, lifespan

    async with lifespan(app), AsyncClient(transport=ASGITransport(app), base_url="http://x") as web:
        yield web


@pytest.fixture
def saver(db):
    from examples.langgraph_saver import RingkvSaver

    return RingkvSaver(db)


async def sign_up(web, name):
    answer = await web.post("/users", json={"name": name, "email": f"{name}@example.org"})
    return {"Authorization": f"Bearer {answer.json()['token']}"}


def post_link(web, user):
    return web.post("/links", json={"title": "A", "url": "https://example.org"}, headers=user)


async def statuses(requests):
    return sorted(answer.status_code for answer in await asyncio.gather(*requests))


async def test_names_and_email_addresses_are_unique(web, db):
    users = [{"name": name, "email": "Same@example.org"} for name in "abcd"]
    assert await statuses(web.post("/users", json=user) for user in users) == [201, 409, 409, 409]
    assert await db.count() == 3
    await sign_up(web, "ada")
    for name, email, field in ("ada", "new", "name"), ("new", "ADA@example.org", "email address"):
        answer = await web.post("/users", json={"name": name, "email": email})
        assert answer.json() == {"detail": f"this {field} is taken"}


async def test_concurrent_posts_obey_the_limit_and_are_listed_newest_first(web):
    users = [await sign_up(web, name) for name in ("ada", "ada}:x")]
    assert await statuses(post_link(web, user) for user in users * 7) == [201] * 10 + [429] * 4
    ids = []
    query = {"limit": 4}
    while page := (await web.get("/links", params=query)).json():
        assert len(page) <= 4
        ids += [listing["link"]["id"] for listing in page]
        query["before"] = ids[-1]
    assert len(ids) == 10
    assert ids == sorted(set(ids), reverse=True)


async def test_each_user_has_one_vote(web):
    users = [await sign_up(web, name) for name in ("ada", "total", "{x}")]
    await post_link(web, users[0])
    assert await statuses(web.put("/links/1/vote", headers=user) for user in users * 3) == [204] * 9
    refused = [
        web.put("/links/1/vote", headers={"Authorization": "Bearer wrong"}),
        web.put("/links/2/vote", headers=users[0]),
        web.put("/links/-1/vote", headers=users[0]),
        web.get("/links?before=-1"),
    ]
    assert await statuses(refused) == [401, 404, 422, 422]
    assert [listing["votes"] for listing in (await web.get("/links")).json()] == [3]


async def test_the_checkpointer_passes_the_conformance_suite(saver):
    from langgraph.checkpoint.conformance import checkpointer_test, validate

    @checkpointer_test("ringkv")
    async def factory():
        yield saver

    report = await validate(factory)
    assert report.passed_all_base(), report.to_dict()


class State(TypedDict):
    answers: Annotated[list, operator.add]


def around(node):
    from langgraph.graph import START, StateGraph

    return StateGraph(State).add_node("ask", node).add_edge(START, "ask")


def ask_twice(_):
    from langgraph.types import interrupt

    return {"answers": [interrupt("who?"), interrupt("where?")]}


@pytest.mark.parametrize("in_plain_node", [False, True])
async def test_a_subgraph_resumes_after_interrupts(saver, db, in_plain_node):
    from langgraph.types import Command

    inner = around(ask_twice).compile()
    node = (lambda state: inner.invoke(state)) if in_plain_node else inner
    graph = around(node).compile(checkpointer=saver)
    threads = ["a", "a}:", 7]
    for thread in threads:
        config = {"configurable": {"thread_id": thread}}
        await graph.ainvoke({"answers": []}, config)
        await graph.ainvoke(Command(resume=thread), config)
        assert [one.value for one in (await graph.aget_state(config)).interrupts] == ["where?"]
        assert await graph.ainvoke(Command(resume="here"), config) == {"answers": [thread, "here"]}
    while threads:
        listed = {one.config["configurable"]["thread_id"] async for one in saver.alist(None)}
        assert listed == set(map(str, threads))
        await saver.adelete_thread(threads.pop(0))
    assert await db.count() == 0


async def test_pending_writes_keep_the_order_of_task_paths_and_positions(saver):
    from langgraph.checkpoint.base import empty_checkpoint

    config = await saver.aput({"configurable": {"thread_id": "a"}}, empty_checkpoint(), {}, {})
    await saver.aput_writes(config, [("out", number) for number in range(1, 13)], "a", "node1")
    await saver.aput_writes(config, [("out", 0)], "b", "node")
    writes = (await saver.aget_tuple(config)).pending_writes
    assert [value for _, _, value in writes] == list(range(13))


async def test_a_conversation_with_photos_is_saved(saver):
    photo = base64.b64encode(random.Random(1).randbytes(900_000)).decode()
    config = {"configurable": {"thread_id": "a"}}
    graph = around(lambda _: {"answers": [photo]}).compile(checkpointer=saver)
    await graph.ainvoke({"answers": [photo]}, config)
    assert (await graph.aget_state(config)).values == {"answers": [photo, photo]}
    history = await asyncio.to_thread(lambda: list(graph.get_state_history(config)))
    assert history[1].tasks[0].result == {"answers": [photo]}
    with pytest.raises(asyncio.InvalidStateError, match="ainvoke"):
        graph.get_state(config)  # it would block the event loop that it waits for


async def test_a_task_can_add_to_its_large_writes(saver):
    from langgraph.checkpoint.base import empty_checkpoint

    large = bytes(1_200_000)
    config = await saver.aput({"configurable": {"thread_id": "a"}}, empty_checkpoint(), {}, {})
    await saver.aput_writes(config, [("out", large)], "task")
    await saver.aput_writes(config, [("out", "repeated"), ("out", "added")], "task")
    writes = (await saver.aget_tuple(config)).pending_writes
    assert [value for _, _, value in writes] == [large, "added"]


async def test_a_conversation_of_the_example_of_0_7_continues(saver, db, tmp_path):
    from langgraph.types import Command

    example = "examples/langgraph_saver.py"
    try:
        unpack(RELEASE_0_7, tmp_path, example)
    except kvstore.SetupError as error:
        pytest.skip(str(error))
    old = runpy.run_path(str(tmp_path / example))["RingkvSaver"](db)
    config = {"configurable": {"thread_id": "a"}}
    await around(ask_twice).compile(checkpointer=old).ainvoke({"answers": ["hi"]}, config)
    assert [one async for one in saver.alist(None)] == [one async for one in old.alist(None)]
    graph = around(ask_twice).compile(checkpointer=saver)
    await graph.ainvoke(Command(resume="ada"), config)
    assert [one.value for one in (await graph.aget_state(config)).interrupts] == ["where?"]
    assert await graph.ainvoke(Command(resume="here"), config) == {"answers": ["hi", "ada", "here"]}
