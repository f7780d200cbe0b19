"""The former location of the simulator, kept so that existing imports continue to work."""
