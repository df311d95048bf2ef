"""Deletes the pages of collections that no key refers to."""

from typing import Final

from kvstore.common.redis_keys import OWNER, PAGE
from kvstore.redis.storage.drafts import claim
from kvstore.redis.storage.store import Store

PAGES_AT_ONCE: Final = 500


async def remove_pages(store: Store, tag: bytes, collection: bytes) -> None:
    """Delete the pages (B+ tree nodes) of the large Redis collection with the id `collection`.

    Then delete the record that maps this id to the name of the collection's Redis key. `tag` is the
    key prefix under which these records are stored.
    """
    cursor: str | None = None
    while True:
        page = await store.client.scan_page(
            tag + PAGE + collection, limit=PAGES_AT_ONCE, cursor=cursor, values=False
        )
        await store.client.delete_many(page.keys)
        cursor = page.cursor
        if cursor is None:
            break
    await store.client.delete(tag + OWNER + collection)


async def remove_draft(store: Store, tag: bytes, draft: bytes) -> None:
    """Delete the records that an uncommitted write of large Redis collections has left behind.

    Before it commits, such a write stores the collections' pages (B+ tree nodes), and a marker
    record that lists the collections. This function deletes the pages and then the marker. It does
    nothing if the write was committed.

    Args:
        store: The client of the cluster.
        tag: The key prefix under which the pages are stored.
        draft: The key of the marker record.
    """
    if collections := await claim(store, draft):
        for collection in collections:
            await remove_pages(store, tag, collection)
        await store.client.delete(draft)
