"""A new revision uses only those parts of older ones that the publisher's token may read."""

import pytest

from kvstore.models import AsyncRegistry
from kvstore.security.access import Access
from kvstore.security.node_security import NodeSecurity
from tests.support.certificates import administration, client, make_token
from tests.support.cluster_harness import running_cluster
from tests.support.waiting import until

RECORDS = [b"model:", b"model-users:"]


@pytest.mark.long
async def test_a_publisher_sends_what_it_may_not_read(certs, tmp_path):
    async with running_cluster(
        tmp_path, "", security=lambda: NodeSecurity(certs / "node")
    ) as cluster:
        (site,) = cluster.sites
        async with administration(site, certs) as record:
            everything, lists, nothing = [
                await make_token(record, f"t{number}", read=read, write=[b"model"])
                for number, read in enumerate([[b"model"], [*RECORDS, b"model-files:{"], RECORDS])
            ]
        guard = site.security.guard
        await until(
            lambda: isinstance(guard.admit(nothing, "", "test"), Access), "tokens are known"
        )
        copies = []
        for token in (everything, everything, lists, nothing):
            async with client(site, certs, token) as db:
                await AsyncRegistry(db).publish("m", {"weights": b"secret"})
            async with client(site, certs, everything) as db:
                copies.append(len([key async for key, _ in db.scan("model-files:parts/")]))
        assert copies == [1, 1, 2, 3]
