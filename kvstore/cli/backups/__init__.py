"""The commands `backup`, `restore` and `history`, and the option ``--backup`` of other commands."""
