"""Point-in-time backups: taken from a cluster, restored into any other, or opened as they are."""
