"""A token with limits may append, although the nodes never tell it that a part exists."""

import pytest

from kvstore.errors import VersionConflict
from kvstore.security.access import Access
from kvstore.security.node_security import NodeSecurity
from tests.support.certificates import administration, client, make_token
from tests.support.cluster_harness import running_cluster
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time

OLD = bytes(1_500_000)


@pytest.mark.long
async def test_an_append_does_not_take_the_piece_of_another_one_for_its_own(certs, tmp_path):
    async with running_cluster(
        tmp_path, "", security=lambda: NodeSecurity(certs / "node")
    ) as cluster:
        (site,) = cluster.sites
        async with administration(site, certs) as record:
            token = await make_token(record, "job", read=[b"runs/"], write=[b"runs/"])
        guard = site.security.guard
        await until(lambda: isinstance(guard.admit(token, "", "test"), Access), "it is known")
        async with client(site, certs, token) as db:
            await db.put("runs/log", OLD)
            refused = await db.open("runs/log", "ab")
            await refused.write(b"lost")
            await db.touch("runs/log", None)
            with pytest.raises(VersionConflict):
                await refused.close()
            for line in (b"kept", b"more"):
                async with db.open("runs/log", "ab") as file:
                    await file.write(line)
            assert await db.get("runs/log") == OLD + b"keptmore"
