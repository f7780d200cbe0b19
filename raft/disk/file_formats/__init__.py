"""LevelDB's file formats, for the few checks and repairs that cannot go through LevelDB itself."""
