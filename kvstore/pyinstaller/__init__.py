"""The hook for PyInstaller, which finds it through the entry point ``pyinstaller40``."""

import os


def hook_directories() -> list[str]:
    """Return the directories that PyInstaller searches for hooks."""
    return [os.path.dirname(__file__)]
