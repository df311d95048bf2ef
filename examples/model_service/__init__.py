"""A model from training to a live service, on the store; see docs/use/training.md."""
