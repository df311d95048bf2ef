"""Bursts and lasting overloads: `make bench NAME=overload`."""
