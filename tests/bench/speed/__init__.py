"""How fast a cluster of three nodes is."""
