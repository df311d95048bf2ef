"""Bursts and lasting overloads, compared with the last release: `make bench NAME=overload`."""
