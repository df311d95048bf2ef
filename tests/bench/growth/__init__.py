"""The throughput of clusters of several sizes: `make bench NAME=growth`. Linux only."""
