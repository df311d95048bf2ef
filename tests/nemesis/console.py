"""The progress lines that the processes of a run print."""

import time

import click


def say(text: str) -> None:
    """Print a line with the time."""
    click.echo(f"{time.strftime('%H:%M:%S')}  {text}", err=True)
