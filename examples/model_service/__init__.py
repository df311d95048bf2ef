"""A model from training to a live service, on the store; docs/use/models.md describes it."""
