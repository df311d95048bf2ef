"""What causes load (`load`) and what takes space (`sizes`), for the commands and the dashboard."""
