"""Large stores, and more data than memory: `make bench NAME=size`. Linux only."""
