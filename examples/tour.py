"""A tour of the blocking client. It needs a running cluster: `make run`."""

import kvstore


def main(url: str | None = None) -> None:
    """Store, read, update, count and list keys."""
    with kvstore.connect(url) as db:
        version = db.put("tour:berlin", {"name": "Berlin", "population": 3_426_354})
        print("put", version)
        print("get", db.get("tour:berlin"))

        # A conditional write: it succeeds only if the key still has this version.
        entry = db.get_entry("tour:berlin")
        assert entry is not None
        db.put("tour:berlin", {**entry.value, "country": "DE"}, if_version=entry.version)
        try:
            db.put("tour:berlin", {}, if_version=entry.version)
        except kvstore.VersionConflict as conflict:
            print("refused, the key now has version", conflict.current)

        # Each call counts once, even if the client has to send it again after a network error.
        print("visits", db.incr("tour:visits"))

        # Many keys in one call. All are durable when it returns.
        db.put_many({f"tour:n:{n}": n * n for n in range(100)})
        print("some", db.get_many(["tour:n:3", "tour:n:4", "tour:n:none"]))
        print("all", sum(value for _, value in db.scan("tour:n:")))

        # An atomic batch. It is faster for keys that share a {tag}.
        db.batch({"tour:{cart}:total": 9, "tour:{cart}:items": 2})

        squares = db.mapping("tour:n:")
        squares["100"] = 100 * 100
        print(len(squares), "squares")


if __name__ == "__main__":
    main()
