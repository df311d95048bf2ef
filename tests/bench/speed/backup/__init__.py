"""How fast backups and restores are: `make bench NAME=backup`."""
