"""What a node reports about itself and its cluster: status, health, counts."""
