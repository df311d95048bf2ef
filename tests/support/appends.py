"""Appends to a value, as a program does."""


def append(db, key, data):
    with db.open(key, "ab") as file:
        file.write(data)
