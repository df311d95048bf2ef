"""The cost of calls as a cluster grows: `make bench NAME=growth`. Linux only."""
